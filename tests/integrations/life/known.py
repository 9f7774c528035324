"""Faults of the product that are not fixed yet. The steps leave out the combination that shows each."""

KNOWN_FAILURES: dict[str, str] = {
    "late-deletion": "a snapshot keeps a striped file that was removed before it, if a restart has delayed the deletion",
}
