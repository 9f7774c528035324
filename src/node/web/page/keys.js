// The store's keys, a page at a time, and the value of one of them. Keys are kept as the server's digits.

import { dump, keyDigits, keyText, valueText } from "./bytes.js";
import { byId, el, set, show } from "./dom.js";
import { ask } from "./server.js";
import { count, size } from "./units.js";

/** Of a longer key the beginning is shown. */
const KEY_BYTES_MAX = 1024;

/** The page that is shown. `trail`: the last key of each page before it. */
let shown = { prefix: "", trail: [], keys: [] };
/** The latest question of each kind. */
const asked = {};

const label = (key) => keyText(key.slice(0, 2 * KEY_BYTES_MAX)) + (key.length > 2 * KEY_BYTES_MAX ? "…" : "");

/** The answer or `{error}`; `null` when a later question has overtaken it. */
async function askLatest(name, question) {
  asked[name] = question;
  const answer = await ask(name, question).catch((error) => ({ error: error.message }));
  return asked[name] === question ? answer : null;
}

async function list(prefix, trail) {
  const answer = await askLatest("keys", { prefix, after: trail.at(-1) });
  if (!answer) return;
  const { keys = [], more, error } = answer;
  shown = { prefix, trail, keys };
  const focused = document.activeElement;
  byId("list").replaceChildren(...(keys.length > 0 ? keys.map(row) : [el("li.empty", error ?? "No readable keys with this prefix.")]));
  byId("list").scrollTop = 0;
  byId("previous").disabled = trail.length === 0;
  byId("next").disabled = !more;
  show(byId("place"), !error && `Page ${trail.length + 1} · ${count(keys.length, "key")}`);
  if (focused.disabled) byId("list").querySelector("button")?.focus();
}

function row(key) {
  const button = el("button", label(key));
  button.addEventListener("click", async () => {
    for (const other of byId("list").querySelectorAll("button")) other.ariaCurrent = other === button ? "true" : null;
    const answer = await askLatest("value", { key });
    if (!answer) return;
    show(byId("value"), el("h3", label(key)), answer.error ? el("p.empty", answer.error) : details(answer));
    byId("value").scrollIntoView({ block: "nearest" });
  });
  return el("li", button);
}

function details({ value, bytes, created, modified, version, lease }) {
  const isCut = value.length / 2 < bytes;
  const text = valueText(value, isCut);
  const facts = { Size: size(bytes), Version: version, Created: `rev. ${created}`, Modified: `rev. ${modified}`, Lease: lease ?? "none" };
  return [
    el("dl", Object.entries(facts).map(([name, fact]) => el("div", el("dt", name), el("dd", `${fact}`)))),
    set(text === null ? el("pre.dump", dump(value)) : el("pre", text), { tabindex: 0 }),
    isCut && el("p.empty", `Showing the first ${size(value.length / 2)}.`),
  ];
}

/** Reads the page again that was shown last. */
export function openKeys() {
  show(byId("value"), el("p.empty", "Select a key to see its value."));
  list(shown.prefix, shown.trail);
}

byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  list(keyDigits(byId("prefix").value), []);
});
byId("next").addEventListener("click", () => list(shown.prefix, [...shown.trail, shown.keys.at(-1)]));
byId("previous").addEventListener("click", () => list(shown.prefix, shown.trail.slice(0, -1)));
byId("list").addEventListener("keydown", (event) => {
  const item = event.target.closest("li");
  const next = { ArrowDown: item?.nextElementSibling, ArrowUp: item?.previousElementSibling }[event.key];
  if (!next) return;
  event.preventDefault();
  next.firstElementChild.focus();
});
