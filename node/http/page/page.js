// The page of one node. It asks for the status every two seconds and for the curves every ten, while somebody looks.
// It lays out `status.view`, in which node/stored/status_view has interpreted the status.
// Every name is put onto the page as text, never as markup: it may come from a peer.
"use strict";

const STATUS_MS = 2000;
const CURVES_EVERY = 5; // statuses
const SLOW_MS = 15000; // while the node does not answer
const PATIENCE_MS = 30000; // a pause or an amendment restarts the node
const SVG = "http://www.w3.org/2000/svg";

const byId = (id) => document.getElementById(id);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children); // strings become text nodes
  return element;
}

function draw(tag, attributes = {}, text = "") {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.textContent = text;
  return element;
}

// Unchanged content stays, with its selection, and a screen reader does not announce it again.
function update(box, ...children) {
  const wanted = box.cloneNode();
  wanted.append(...children);
  if (!wanted.isEqualNode(box)) box.replaceChildren(...wanted.childNodes);
}

// --- how figures are written ---

function figure(value) {
  if (value === null || value === undefined) return "–";
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (typeof value !== "number") return Array.isArray(value) ? value.map(figure).join(" ") : String(value);
  if (Number.isInteger(value) || Math.abs(value) >= 1000) return Math.round(value).toLocaleString("en");
  return String(Number(value.toPrecision(4)));
}

function duration(seconds) {
  const whole = Math.floor(seconds);
  for (const [unit, size, smaller, part] of [["d", 86400, "h", 3600], ["h", 3600, "min", 60], ["min", 60, "s", 1]])
    if (whole >= size) return `${Math.floor(whole / size)} ${unit} ${Math.floor((whole % size) / part)} ${smaller}`;
  return `${whole} s`;
}

let names = {}; // what people call their machines; text of others, so it is only ever set as text
const short = (peer) => names[peer] || peer.slice(-8);

const hues = new Map();

// Neighbours in this order are far apart on the circle, so that few peers never look alike.
function hue(peer) {
  if (!hues.has(peer)) hues.set(peer, (140 + hues.size * 137.5) % 360);
  return hues.get(peer);
}

function coloured(element, peer) {
  element.style.setProperty("--hue", hue(peer)); // by script: a style attribute is forbidden to this page
  return element;
}

// --- the roster ---

function showRoster({ roster: { unit, rows, outlook }, members: { own_id: own }, activity }) {
  const total = rows.reduce((sum, row) => sum + row.total, 0);
  byId("contributions-note").textContent = total
    ? `Unconfirmed ${unit} were seen by no other member, as when a node trains alone.`
    : activity.idle_reason ? "This node learns of the members' work once it trains." : "No work has been accepted yet.";
  byId("contributions").hidden = !total;
  byId("speed-title").textContent = `${capitalized(unit)}/s`;
  byId("contributors").replaceChildren(...rows.map((row) => {
    const share = total ? `${((100 * row.total) / total).toFixed(rows.length > 10 ? 1 : 0)}%` : "–";
    const member = make("td", {}, peerChip(row.peer_id, own), make("div", { class: "note" }, row.absence || row.role));
    const cells = [figure(row.per_second), figure(row.total), figure(row.unconfirmed || null), share];
    return make("tr", row.peer_id === own ? { class: "pinned" } : {}, member, ...cells.map((cell) => make("td", {}, cell)));
  }));
  list(byId("outlook"), pairs(outlook));
}

// --- the map, one for each mode ---

function peerChip(peer, own, label = short(peer)) {
  const classes = peer === own ? "peer own" : "peer";
  return coloured(make("bdi", { class: classes, title: `${label}\n${peer}` }, label), peer);
}

// Commands are between backticks.
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? make("code", {}, part) : part));
const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

function stagesMap(section, own, view) {
  const fact = ({ text, share }) => (share === null ? make("p", {}, text) : make("label", {}, text, make("progress", { value: share })));
  const columns = view.stages.map((stage) => {
    const count = stage.hosts.length;
    const column = make("div", { class: count ? "stage" : "stage empty" }, make("h3", {}, `stage ${stage.number} · ${count || "no"} ${count === 1 ? "host" : "hosts"}`));
    column.append(...stage.hosts.map((peer) => peerChip(peer, own)), ...stage.facts.map(fact));
    column.classList.toggle("limiting", count > 0 && stage.is_bottleneck);
    return column;
  });
  const findings = view.findings.map(({ label, text }) => make("p", { class: "finding" }, make("b", {}, `${capitalized(label)}: `), ...withCode(text)));
  return [make("div", {}, make("div", { class: "stages" }, ...columns), ...findings), "Each column is a stage of the model, with the peers that hold it. Outlined: this node."];
}

function ringMap(section, own, view) {
  const present = new Set(view.members.others.filter((member) => member.takes_part).map((member) => member.peer_id));
  const members = section.members.filter((member) => present.has(member.peer_id));
  const svg = draw("svg", { viewBox: "-210 -150 420 300", role: "img", "aria-label": `this node and ${members.length} neighbours` });
  const most = Math.max(1, ...members.map((member) => member.models || 0));
  const dots = [];
  members.forEach((member, index) => {
    const angle = (2 * Math.PI * index) / members.length - Math.PI / 2;
    const [x, y] = [150 * Math.cos(angle), 112 * Math.sin(angle)];
    svg.append(draw("line", { x1: 0, y1: 0, x2: x, y2: y, "stroke-width": 1 + (4 * (member.models || 0)) / most }));
    const dot = coloured(draw("circle", { cx: x, cy: y, r: 9 }), member.peer_id);
    dot.append(draw("title", {}, `${member.peer_id}: ${figure(member.models)} models received`));
    dots.push(dot, draw("text", { x, y: y + 24, "text-anchor": "middle" }, short(member.peer_id)));
  });
  svg.append(...dots, draw("circle", { class: "own", r: 12 }), draw("text", { y: 28, "text-anchor": "middle" }, "this node"));
  const box = make("div", { class: "ring" });
  box.append(svg);
  return [box, "This node and its neighbours: thicker lines have delivered more models."];
}

function expertsMap(section, own) {
  const box = make("div", { class: "layers" });
  const across = (section.grid || [1]).slice(-1)[0];
  for (const layer of section.layers || []) {
    const cells = make("div", { class: "experts" });
    cells.style.setProperty("grid-template-columns", `repeat(${Number(across)}, minmax(0, 2rem))`);
    for (const row of section.table || []) {
      if (!row.expert.startsWith(`${layer}.`)) continue;
      const host = row.hosts[0];
      const classes = ["expert", row.here ? "own" : "", host ? "" : "lost"].join(" ");
      const cell = make("div", { class: classes, title: `${row.expert}: ${host ? short(host) : "no host"}` });
      cells.append(host ? coloured(cell, host) : cell);
    }
    box.append(make("div", { class: "layer" }, make("h3", {}, String(layer)), cells));
  }
  return [box, "Each square is an expert in the colour of its host. Outlined: on this node. Hatched: no host."];
}

function fragmentsMap(section, own, view) {
  const parts = view.averaging.map(({ label, text }) => make("div", { class: "stage" }, make("h3", {}, label), make("p", {}, text)));
  return [make("div", { class: "stages" }, ...parts), "The members, and when the model was last averaged."];
}

const MAPS = { pipeline: stagesMap, gossip: ringMap, collective: fragmentsMap, moe: expertsMap };

// --- the whole ---

// Key in the mode's section, what it is called, and its unit. A test holds the units against those of the metrics.
const PARTS = [
  ["role", "role"], ["synced", "synchronized"], ["leading", "leader"], ["microbatches_counted", "microbatches counted"],
  ["calls_served", "calls served"], ["queue", "queued tasks"], ["accuracy", "accuracy", "%"], ["averages", "averages"],
  ["rounds", "rounds averaged"], ["rounds_missed", "rounds missed"], ["group", "peers in the last round"],
  ["pushes_taken", "models delivered"], ["models_refused", "models rejected"], ["partition", "data partition"],
  ["experts_hosted", "experts hosted"], ["experts_adopted", "experts adopted"], ["calls", "expert calls"],
  ["call_p50_ms", "median call latency", "ms"], ["staleness", "staleness"],
];

function list(box, rows) {
  const known = rows.filter(([, value]) => value !== null && value !== undefined && value !== "");
  const written = (value, unit) => (unit ? `${figure(value)} ${unit}` : figure(value));
  update(box, ...known.flatMap(([name, value, unit]) => [make("dt", {}, name), make("dd", {}, ...withCode(written(value, unit)))]));
}

const pairs = (facts) => facts.map(({ label, text }) => [label, text]);

function showActivity({ activity, run_name: name }) {
  const word = activity.is_finished ? "finished" : activity.word;
  document.title = `${name} · ${word}`;
  byId("state").textContent = word;
  byId("state").className = `badge ${activity.tone}`;
  const reason = activity.idle_reason || (activity.waiting_for && `waiting for ${activity.waiting_for}`);
  update(byId("reason"), ...withCode(word === "training" ? "" : reason)); // the waits within a step would flicker
}

function showSwarm(section, view) {
  const { own_id: own, others, away } = view.members;
  const [map, note] = MAPS[view.mode] && section.members ? MAPS[view.mode](section, own, view) : ["", ""];
  byId("members").replaceChildren(peerChip(own, own), ...others.map((member) => peerChip(member.peer_id, own, member.label)));
  byId("away").hidden = !away.length;
  byId("away").replaceChildren("Absent: ", ...away.map((member) => peerChip(member.peer_id, own, member.label)));
  byId("map").replaceChildren(map);
  byId("map-note").textContent = note;
}

function showSamples({ sample, taught_sample: taught }) {
  byId("writing").hidden = !(sample || taught);
  if (!(sample || taught)) return;
  byId("writing-title").textContent = `${sample && taught ? "Samples" : "Sample"} at step ${figure((sample || taught).step)}`;
  byId("sample").hidden = !sample;
  byId("sample-label").hidden = byId("taught").hidden = !taught;
  for (const [prefix, item] of [["", sample], ["taught-", taught]]) {
    byId(`${prefix}prompt`).textContent = item?.prompt ?? "";
    byId(`${prefix}written`).textContent = item?.text ?? "";
  }
}

function showStatus(status) {
  const { node, run, resources, view } = status;
  const section = status.services[run.mode] || {};
  names = view.members.names;
  byId("run").textContent = view.run_name;
  byId("mode").textContent = [view.mode, view.run_id, run.private ? "private" : ""].filter(Boolean).join(" · ");
  list(byId("sources"), pairs(view.sources));
  showActivity(view);
  byId("ending").hidden = !view.result.length;
  byId("swarm").hidden = status.life.state === "left";
  byId("exited").hidden = !byId("swarm").hidden;
  list(byId("result"), pairs(view.result));
  showMessages("problems", view.notices.filter(({ kind }) => kind === "problem").map(({ text }) => text));
  showMessages("warnings", view.notices.filter(({ kind }) => kind !== "problem").map(({ text }) => text));
  showControls(status);
  list(byId("lent"), [["contributed", view.lifetime || "nothing yet"], ...pairs(view.lending)]);
  const tiles = view.tiles.filter((tile) => tile.text !== null && !tile.is_detail);
  byId("figures").replaceChildren(...tiles.map(({ label, text }) => make("div", { class: "figure" }, make("b", {}, text), make("span", {}, label))));
  byId("answers").hidden = !view.scores.length;
  list(byId("scores"), pairs(view.scores));
  update(byId("answers-note"), ...withCode(view.answers_advice));
  showRoster(view);
  showSamples(section);
  showSwarm(section, view);
  list(byId("part"), [
    ["state", view.activity.word + view.activity.detail], ["waiting for", view.activity.waiting_for], ["computing", view.computing],
    ...PARTS.map(([key, name, unit]) => [name, section[key] === "standby" ? "spare" : section[key], unit]),
    ...pairs(view.work), ...pairs(view.membership),
    ...pairs(view.tiles.filter((tile) => tile.is_detail)),
  ]);
  list(byId("machine"), [
    ["memory", resources.memory_bytes && `${Math.round(resources.memory_bytes / 2 ** 20)} MB`],
    ["compute threads", status.limits.threads], ["CPU time", resources.cpu_seconds && duration(resources.cpu_seconds)],
    ["connected peers", status.network.peers], ["open files", resources.descriptors], ["loop lag", resources.loop_lag_p99_ms, "ms"], ["uptime", duration(node.uptime_seconds)],
    ...node.addresses.slice(0, 3).map((address) => ["address", address]),
  ]);
  byId("footer").textContent = `${node.peer_id} · murmura ${node.version} · ${status.time}`;
}

function showMessages(id, messages) {
  const box = byId(id);
  box.hidden = !messages.length;
  update(box, ...messages.map((message) => make("li", {}, ...withCode(message))));
}

// --- asking the node ---

let timer, answeredMs = -Infinity;
let exited = null; // the start time of a node whose last status is shown

// The control page's link ends in a secret.
function readSecret() {
  try {
    return location.hash.slice(1) || localStorage.getItem("secret");
  } catch {
    return null;
  }
}

// Once the node has accepted it, it leaves the address bar for storage that only this port can read.
function keepSecret(secret) {
  try {
    localStorage.setItem("secret", secret);
    history.replaceState(null, "", location.pathname);
  } catch {
    // Without storage, it stays in the address.
  }
}

async function ask(path, options = {}, timeoutMs = 20000) {
  const secret = readSecret();
  const headers = secret ? { Authorization: `Bearer ${secret}` } : {};
  const answer = await fetch(path, { ...options, headers, signal: AbortSignal.timeout(timeoutMs) });
  if (answer.ok) return answer.json();
  const { status } = answer;
  if (status !== 422) throw Object.assign(new Error(`the node returned HTTP ${status}: ${(await answer.text()).trim()}`), { status });
  const { reason, hint, setting } = await answer.json();
  throw Object.assign(new Error(hint ? `${reason}; ${hint}` : reason), { setting });
}

const isUnreachable = (error) => ["TypeError", "TimeoutError"].includes(error.name);

// Returns the time until the next attempt.
function showFailure(error) {
  if (exited && isUnreachable(error)) return STATUS_MS; // its command may resume it, at the same address
  const mayReturn = isUnreachable(error) && performance.now() - answeredMs < PATIENCE_MS;
  byId("state").textContent = mayReturn ? "reconnecting" : isUnreachable(error) ? "not responding" : "refused";
  byId("state").className = mayReturn ? "badge idle" : "badge bad";
  byId("reason").textContent = mayReturn ? "a pause or a new setting restarts the node" : "";
  if (!mayReturn) showMessages("problems", [isUnreachable(error) ? "the node is not responding; this data is out of date" : error.message]);
  return mayReturn ? STATUS_MS / 2 : SLOW_MS;
}

async function turn(count) {
  let wait = STATUS_MS;
  if (!document.hidden) {
    try {
      const offered = location.hash.slice(1), status = await ask("/api/status");
      if (offered && status.has_controls) keepSecret(offered);
      if (status.node.started !== exited) {
        exited = null;
        showStatus(status);
        answeredMs = performance.now();
        if (count % CURVES_EVERY === 0) showCurves(await ask("/api/history"), status.run);
      }
    } catch (error) {
      wait = showFailure(error);
      count = -1; // the curves first, once it is back
    }
  }
  clearTimeout(timer);
  timer = setTimeout(turn, wait, count + 1);
}

const refresh = () => void turn(0);

// A node that exits answers a waiting request with its last status, also to a hidden tab.
async function awaitExit() {
  for (;;) {
    const last = await ask("/api/end").catch(() => undefined);
    if (last) {
      exited = last.node.started;
      showStatus(last);
      showCurves(last.history, last.run);
    }
    if (last !== null) await sleep(STATUS_MS / 2);
  }
}

for (const event of ["DOMContentLoaded", "hashchange", "visibilitychange"]) window.addEventListener(event, refresh);
window.addEventListener("DOMContentLoaded", awaitExit);
