"""Faults of the product that are not fixed yet. The steps leave out the combination that shows each."""

KNOWN_FAILURES: dict[str, str] = {
    "old-store-at-target": "a target whose store is restored from before its last round deletes that round, and its mounts get ESTALE",
    "late-deletion": "a snapshot keeps a striped file that was removed before it, if a restart has delayed the deletion",
}
