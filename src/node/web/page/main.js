// Which view is shown, the login, and the look at the cluster every two seconds.

import { badge, drawCluster } from "./cluster.js";
import { byId, show } from "./dom.js";
import { openKeys } from "./keys.js";
import { drawLoad } from "./load.js";
import { Unknown, ask, forget, logIn, user } from "./server.js";
import { clock } from "./units.js";

const PERIOD_MS = 2000;
const VIEWS = ["cluster", "load", "keys"];

/** When the server last answered, in seconds since 1970; `null`: not yet. */
let heard = null;

const view = () => VIEWS.find((name) => location.hash === `#${name}`) ?? VIEWS[0];

function openView() {
  byId("login").hidden = true;
  byId("views").hidden = false;
  byId("logout").hidden = user() === null;
  show(byId("logout"), user() && `Log out ${user()}`);
  for (const name of VIEWS) byId(`${name}-view`).hidden = name !== view();
  for (const link of byId("views").children) link.ariaCurrent = link.hash === `#${view()}` ? "page" : null;
  if (view() === "keys") openKeys();
}

function askForLogin() {
  tell(null);
  if (!byId("login").hidden) return;
  byId("login").hidden = false;
  byId("plain").hidden = isSecureContext;
  byId("name").focus();
}

/** The state in the header and the tab's title. With `trouble`, what is drawn is old, and must not pass for the present. */
function tell(state, trouble) {
  show(byId("state"), state && badge(state));
  show(byId("trouble"), trouble);
  document.title = state ? `${state} · brickraft` : "brickraft";
  document.body.classList.toggle("stale", Boolean(trouble));
}

async function look() {
  const asker = user();
  try {
    const report = await ask("cluster");
    if (heard === null) openView();
    heard = Date.now() / 1000;
    drawCluster(report);
    if (view() === "load") drawLoad(await ask("load"));
    tell(report.verdict.state);
  } catch (error) {
    // A login has overtaken the question.
    if (asker !== user()) return;
    if (!(error instanceof Unknown)) tell("unknown", `${error.message}.${heard ? ` Showing the state as of ${clock(heard)}.` : ""}`);
    else if (heard === null && asker === null) askForLogin();
    else forget();
  }
}

addEventListener("hashchange", () => {
  if (heard === null) return;
  openView();
  look();
});

byId("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  const password = byId("password").value;
  byId("password").value = "";
  show(byId("refused"));
  await logIn(byId("name").value, password).then(look, (error) => show(byId("refused"), error.message));
});

byId("logout").addEventListener("click", () => ask("logout", {}).then(forget, forget));

// Browsers slow the timers of hidden tabs down.
document.addEventListener("visibilitychange", () => document.hidden || look());

for (;;) {
  await look();
  await new Promise((wake) => setTimeout(wake, PERIOD_MS));
}
