// Draws a survey and its verdict; management/protocol/src/survey has their fields. Nothing is judged here.

import { byId, el, set, show, svg } from "./dom.js";
import { count, duration, size } from "./units.js";

/** With up to so many servers, each brick stands in its server's column. */
const COLUMNS_MAX = 4;
/** Rows of the table of mounts. */
const MOUNTS_MAX = 500;

const TONES = {
  good: ["well", "up", "in sync", "completed"],
  warn: ["degraded", "healing", "stopped"],
  bad: ["in danger", "danger", "away", "down", "unavailable"],
  busy: ["running"],
};
const BRICK_STATES = { "in-sync": "in sync", stopped: "down", unknown: "unknown" };
/** What each verdict means, and the path of its sign. */
const VERDICTS = {
  well: ["All data is available and fully replicated.", "M7 12.5l3.5 3.5 6.5-7.5"],
  degraded: ["All data is available, but something is down, healing or unknown.", "M12 6.5v6.5m0 4v.1"],
  "in danger": ["Data is unavailable, or one more failure may lose it.", "M8 8l8 8m0-8l-8 8"],
};

const tone = (state) => Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "plain";
const facts = (...all) => el("p.quiet", all.filter(Boolean).join(" · "));
const copies = (volume) => volume.groups.flatMap((group) => group.copies);
const icon = (path) => svg("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: path }));

/** A state in a word and a colour. */
export const badge = (state) => el(`span.badge.${tone(state)}`, state);

function remedy({ when, on, run }) {
  const where = [when && `if ${when}`, on && `on ${on}`].filter(Boolean).join(", ");
  return el("p.remedy", where && el("span.quiet", where), el("code", run));
}

function verdict({ state, findings }) {
  const [meaning, sign] = VERDICTS[state];
  // A server that is started mends several things: its line is shown once.
  const shown = new Set();
  const isNew = (line) => !shown.has(JSON.stringify(line)) && shown.add(JSON.stringify(line));
  const finding = (f) => el("li", badge(f.severity), el("div", el("p", f.what), f.remedies.filter(isNew).map(remedy)));
  const head = el("div.head", icon(sign), el("div", el("h2", state), el("p", meaning)));
  return el(`div.card.verdict.${tone(state)}`, head, el("ul", findings.map(finding)));
}

function server(s) {
  const state = s.answers ? "up" : "away";
  const role = s.leader && s.answers ? "leader" : s.voter ? "voter" : "learner";
  const room = s.machine?.data.room;
  return el(
    `li.tile.server.${tone(state)}`,
    icon("M3 4h18v7H3zM3 13h18v7H3zM6.5 7.5h.5M6.5 16.5h.5M13 7.5h4.5M13 16.5h4.5"),
    el(
      "div",
      el("div.title", el("h3", s.host), badge(state)),
      facts(role, s.machine && `version ${s.machine.version}`, s.local && "this server"),
      facts(s.why ?? (room ? `${size(room.free_bytes)} free for the store` : s.address)),
    ),
  );
}

/** A disk, filled as far as it is. */
function tank(percent) {
  if (percent === null) return el("div.tank.unknown");
  const meter = { role: "meter", "aria-label": "Disk usage", "aria-valuenow": percent, "--fill": `${percent}%` };
  return set(el(percent > 90 ? "div.tank.bad" : "div.tank"), meter);
}

function brick(copy, volume, servers) {
  const running = copy.waiting ? "waiting" : (BRICK_STATES[copy.state] ?? copy.state);
  const state = volume.started ? running : "not started";
  const room = copy.disk?.room;
  const percent = room?.total_bytes ? Math.round(100 * (1 - room.free_bytes / room.total_bytes)) : null;
  const notes = [copy.why ?? copy.disk?.why, copy.rotten && count(copy.rotten, "damaged file")].filter(Boolean);
  const tile = el(
    `li.tile.brick.${tone(state)}`,
    tank(percent),
    el(
      "div",
      el("div.title", el("h4", copy.name), badge(state)),
      percent === null ? facts("disk usage unknown") : facts(`${percent} % full`, `${size(room.free_bytes)} of ${size(room.total_bytes)} free`),
      notes.length > 0 && facts(...notes),
    ),
  );
  return set(tile, { "--column": servers.findIndex((s) => s.host === copy.host) + 1 || "auto" });
}

const tiles = (servers, all) =>
  set(el(servers.length <= COLUMNS_MAX ? "ul.tiles.columns" : "ul.tiles", all), { "--columns": Math.max(3, servers.length) });

function volume(v, servers) {
  const good = copies(v).filter((copy) => copy.state === "in-sync").length;
  const group = (g, n) => [
    v.groups.length > 1 && el("p.group", `Group ${n + 1}`),
    tiles(servers, g.copies.map((copy) => brick(copy, v, servers))),
  ];
  const about = v.started ? facts(`${good} of ${count(copies(v).length, "brick")} in sync`, count(v.mounts.length, "mount")) : badge("not started");
  const isStuck = v.started && v.groups.some((g) => !g.serves);
  return el("div.card.volume", el("div.title", el("h3", v.name), isStuck && badge("unavailable"), about), v.groups.map(group));
}

function job(name, state, percent, ...details) {
  const bar = set(el("progress"), { max: 100, value: percent ?? 0, "aria-label": name });
  return el(`li.job.${tone(state)}`, el("div.title", el("h3", name), badge(state), el("span.quiet", percent !== null && `${percent} %`)), bar, details);
}

const timeLeft = (seconds) => seconds !== null && `about ${duration(Math.max(1, seconds))} left`;

function heal({ name, state, heal: h }) {
  const runs = ["healing", "in-sync"].includes(state) && h.state !== "waiting";
  const left = h.entries > 0 && `${h.at_least ? "at least " : ""}${count(h.entries, "object")} left`;
  const details = runs ? facts(h.state, left, h.rate && `${size(h.rate)}/s`, timeLeft(h.left_s)) : facts(left);
  if (h.state === "scrub") return job(`Scrub of ${name}`, "running", h.percent, details);
  return job(`Heal of ${name}`, runs ? "healing" : "waiting", h.percent, details);
}

function move({ name, rebalance: m }) {
  const removes = m.leaving.length > 0;
  return job(
    removes ? `Removal of ${m.leaving.join(", ")} from ${name}` : `Rebalance of ${name}`,
    m.state,
    m.percent,
    facts(`${count(m.files, "file")} moved`, size(m.bytes), timeLeft(m.left_s), m.why && `waiting: ${m.why}`),
    removes && m.state === "completed" && remedy({ run: `brickraft volume remove-brick ${name} ${m.leaving.join(" ")} commit` }),
  );
}

function work(volumes) {
  const jobs = [...volumes.flatMap(copies).filter((copy) => copy.heal).map(heal), ...volumes.filter((v) => v.rebalance).map(move)];
  return jobs.length > 0 && [el("h2", "Heal and rebalance"), el("ul.card", jobs)];
}

function table(head, rows) {
  const row = (tag, cells) => el("tr", cells.map((cell) => el(tag, String(cell))));
  return el("table", el("thead", row("th", head)), el("tbody", rows.map((cells) => row("td", cells))));
}

function snapshots({ volumes, jobs, geo_replication: sessions }) {
  const section = (title, head, rows) => rows.length > 0 && [el("h2", title), el("div.card", table(head, rows))];
  const age = (seconds) => (seconds === null ? "none" : `${duration(seconds)} old`);
  const ofVolume = (v) => [v.volume, v.count, age(v.newest_age_s), size(v.used_bytes) + (v.is_counted ? "" : " or more"), v.deleting];
  const ofJob = (j) => [`${j.kind} of ${j.snapshot}`, j.target, j.state, j.objects, size(j.bytes)];
  const ofSession = (s) => [s.volume, s.role, s.peer, s.state, age(s.age_s)];
  return [
    section("Snapshots", ["Volume", "Count", "Newest", "Space", "Being deleted"], volumes.map(ofVolume)),
    section("Restores and clones", ["Job", "Target", "State", "Objects", "Size"], jobs.map(ofJob)),
    section("Geo-replication", ["Volume", "Role", "Peer", "State", "Target's data"], sessions.map(ofSession)),
  ];
}

/** Services that have never failed are only counted. */
function background(jobs) {
  const isQuiet = (j) => j.is_service && !j.last_error;
  const error = (e) => (e ? `${e.age_s === null ? "" : `${duration(e.age_s)} ago: `}${e.text}` : "");
  const done = (j) => (j.percent !== null ? `${j.percent} %` : j.bytes !== null ? size(j.bytes) : "");
  const row = (j) => [j.name, j.brick ?? j.path ?? j.volume ?? "", j.server ?? "", j.state, done(j), timeLeft(j.left_s) || "", error(j.last_error)];
  const rows = jobs.filter((j) => !isQuiet(j)).map(row);
  const listed = rows.length > 0 && table(["Job", "Of", "Server", "State", "Done", "Time left", "Last error"], rows);
  return [el("h2", "Background jobs"), el("div.card", listed, el("p.empty", `${count(jobs.length - rows.length, "service")} without errors.`))];
}

function mounts(volumes, at) {
  // `read` and `written` are as the servers see it.
  const all = volumes.flatMap((v) => v.mounts.map((m) => [m.host ?? m.address, v.name, duration(at - m.since), size(m.read), size(m.written)]));
  const rows = all.slice(0, MOUNTS_MAX);
  return [
    el("h2", "Mounts ", all.length > rows.length && el("small", `the first ${rows.length} of ${all.length}`)),
    el("div.card", all.length > 0 ? table(["Host", "Volume", "Connected for", "Sent", "Received"], rows) : el("p.empty", "No mounts.")),
  ];
}

/** Draws the answer of `api/cluster`. */
export function drawCluster(report) {
  const { servers = [], volumes = [], at } = report.cluster ?? {};
  // A server that has just started learns of volumes from the others.
  const none = servers.some((s) => s.leader && s.answers) ? "No volumes yet." : "Volumes unknown.";
  const drawn = volumes.length > 0 ? volumes.map((v) => volume(v, servers)) : el("p.card.empty", none);
  show(byId("verdict"), verdict(report.verdict));
  show(byId("servers"), servers.length > 0 && [el("h2", "Servers"), el("div.card.pool", tiles(servers, servers.map(server)))]);
  show(byId("volumes"), report.has_bricks && [el("h2", "Volumes"), drawn]);
  show(byId("work"), work(volumes));
  show(byId("snapshots"), report.snapshots && snapshots(report.snapshots));
  show(byId("jobs"), report.jobs.length > 0 && background(report.jobs));
  show(byId("mounts"), volumes.length > 0 && mounts(volumes, at));
}
