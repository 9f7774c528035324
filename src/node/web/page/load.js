// Throughput and latency, out of the histories that the servers keep (management/protocol/src/survey/load.rs).

import { byId } from "./dom.js";
import { Plot } from "./plot.js";
import { latency, rate, size } from "./units.js";

/** The axis is as long as what is known, and no shorter than this. */
const STEPS_MIN = 4;
const IDLE = { calls: [0, 0, 0], us: [0, 0, 0], bytes: [0, 0] };
const STORE_KINDS = ["reads", "writes", "transactions"];

const perSecond = (field) => (load, seconds) => load[field].map((n) => n / seconds);
const mean = (load) => load.calls.map((calls, n) => (calls > 0 ? load.us[n] / calls : null));

const PLOTS = [
  { of: "volumes", values: perSecond("bytes"), plot: new Plot("Throughput", ["read", "written"], (bytes) => `${size(bytes)}/s`) },
  { of: "volumes", values: mean, plot: new Plot("Mean latency", ["reads", "writes", "others"], latency) },
  { of: "store", values: perSecond("calls"), plot: new Plot("Requests", STORE_KINDS, rate) },
  { of: "store", values: mean, plot: new Plot("Mean latency", STORE_KINDS, latency) },
];

let latest = null;

/** Draws the answer of `api/load`. */
export function drawLoad(report) {
  latest = report;
  const { since, until, step_s: step } = report;
  // Other servers may remember more than this one.
  const known = { store: since, volumes: Math.min(since, ...Object.keys(report.volumes ?? {})) };
  const steps = Math.max(STEPS_MIN, Math.min(byId("span").value - step, until - known.volumes) / step);
  const times = Array.from({ length: steps + 1 }, (_, n) => until - (steps - n) * step);
  byId("volumes-load").hidden = !report.volumes;
  for (const { of, values, plot } of PLOTS.filter(({ of }) => report[of])) {
    plot.update(times.map((at) => ({ at, values: values(report[of][at] ?? IDLE, step).map((value) => (at < known[of] ? null : value)) })));
  }
}

for (const { of, plot } of PLOTS) byId(`${of}-plots`).append(plot.element);
byId("span").addEventListener("change", () => latest && drawLoad(latest));
