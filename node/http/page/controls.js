// The actions of the control page. page.js calls `showControls` with each status.
"use strict";

const RETRY_MS = 500;
const RESTART_MS = 120000; // how long an action waits for an unreachable node
const ACTION_MS = 60000; // `connect` takes up to 40 s
const DRAINING = 503;

const form = byId("settings");
const fields = [...form.elements].filter((field) => field.name);
const written = (field) => (field.type === "checkbox" ? String(field.checked) : field.value.trim());

function showControls({ has_controls: hasControls, view }) {
  const focused = document.activeElement;
  byId("controls").hidden = !(hasControls && view.actions.length);
  if (byId("controls").hidden) return;
  for (const button of byId("actions").children) button.hidden = !view.actions.includes(button.dataset.action);
  const isPaused = view.activity.word === "paused";
  byId("pause").textContent = isPaused ? "Stay paused" : "Pause";
  byId("short-pause").hidden ||= isPaused;
  if (focused.matches("[data-action][hidden]")) byId("actions").querySelector(":not([hidden])").focus({ preventScroll: true });
  for (const box of document.querySelectorAll(".unanswered")) say(box, "The node is back. Try again.");
  if (byId("limits").open) updateSettings();
  if (!byId("invitation").hidden) updateInvite();
}

// --- sending actions ---

const post = (name, params = {}) => ask(`/api/actions/${name}`, { method: "POST", body: JSON.stringify(params) }, ACTION_MS);

function say(box, text = "", classes = "") {
  box.className = `outcome ${classes}`;
  update(box, ...withCode(text));
}

let changes = 0; // an answer from before a change is outdated

// Every action is safe to repeat.
async function postWhenReady(name, params, signal, onWait) {
  let heardMs = performance.now();
  for (;;) {
    signal.throwIfAborted();
    try {
      return await post(name, params).finally(() => changes++);
    } catch (error) {
      if (error.status === DRAINING) heardMs = performance.now();
      else if (!isUnreachable(error) || performance.now() - heardMs > RESTART_MS) throw error;
    }
    onWait();
    await sleep(RETRY_MS);
  }
}

// Returns a function that shows an action's current answer, one request at a time. The next status retries a failure.
function follower(name, show) {
  let pending = null;
  return () => {
    const before = changes;
    pending ??= post(name).then((answer) => before === changes && show(answer), () => {}).finally(() => (pending = null));
  };
}

const latestWork = new Map();

// Calls `work` with a function that sends actions, and shows the text that it returns or its error.
// It cancels earlier work for the same box, so that the last click wins after a restart.
async function report(id, work, meanwhile = "") {
  latestWork.get(id)?.abort();
  latestWork.set(id, new AbortController());
  const { signal } = latestWork.get(id);
  const show = (text, classes) => signal.aborted || say(byId(id), text, classes);
  show(meanwhile);
  try {
    show(await work((name, params) => postWhenReady(name, params, signal, () => show("Waiting for the node to restart…", "waiting"))));
  } catch (error) {
    if (isUnreachable(error)) show("The node is not responding.", "bad unanswered");
    else show(capitalized(error.message), "bad");
  }
}

for (const button of byId("actions").children)
  button.onclick = () => report("acted", async (act) => {
    const { action, seconds } = button.dataset;
    await act(action, seconds ? { for_s: Number(seconds) } : {});
    refresh();
  });

// --- hours and limits ---

let saved = {}; // the node's settings, as the fields write them

const isEdited = (field) => field.name in saved && written(field) !== saved[field.name];
const asText = (value) => [value ?? []].flat().join(", ");

// Shows the node's settings, except in the fields that are to keep their edits.
function fill(settings, kept = fields.filter(isEdited)) {
  saved = Object.fromEntries(fields.map(({ name }) => [name, asText(settings[name])]));
  for (const field of fields.filter((field) => isEdited(field) && !kept.includes(field))) {
    if (field.type === "checkbox") field.checked = saved[field.name] === "true";
    else field.value = saved[field.name];
  }
  form.hidden = false;
  markEdits();
}

function markEdits() {
  for (const field of fields) field.labels[0].classList.toggle("edited", isEdited(field));
  byId("unsaved").hidden = byId("discard").hidden = !fields.some(isEdited);
}

// An edit withdraws what was said about the earlier values.
form.oninput = () => {
  markEdits();
  for (const field of fields) field.ariaInvalid = null;
  if (!byId("saved").matches(".waiting")) say(byId("saved"));
};

byId("discard").onclick = () => {
  fill(saved, []);
  form.oninput();
  form.querySelector(".primary").focus();
};

const updateSettings = follower("settings", ({ settings }) => fill(settings));

byId("limits").ontoggle = () => {
  if (byId("limits").open && form.hidden) report("saved", async (act) => fill((await act("settings")).settings));
};

// Marks the field whose value the node has refused, and names it by its label.
function blameField(error) {
  const field = form.elements[error.setting];
  if (!field) throw error;
  field.ariaInvalid = true;
  field.focus();
  throw new Error(`Not saved. “${field.labels[0].textContent.split(", such as")[0].trim()}” ${error.message}.`);
}

form.onsubmit = (event) => {
  event.preventDefault();
  const sent = Object.fromEntries(fields.filter(isEdited).map((field) => [field.name, written(field)]));
  report("saved", async (act) => {
    const { settings, reloads, warnings } = await act("configure", sent).catch(blameField);
    fill(settings, fields.filter((field) => isEdited(field) && written(field) !== sent[field.name])); // keeps what was typed meanwhile
    refresh();
    const outcome = warnings.length ? `Saved, but ${warnings.join(", and ")}.` : "Saved.";
    return reloads ? `${outcome} The node hands over its work and loads the model again.` : outcome;
  });
};

// --- inviting ---

function reachText({ reach, internet, is_loopback: isLoopback }) {
  if (reach === "anywhere") return "Run this on the other machine, in any network.";
  if (reach === "with a reply") return "Run this on the other machine. On another network, it prints a reply code: enter that below.";
  if (isLoopback) return "This works only for another node on this machine, since this node has only a loopback address.";
  return `Run this on another machine in this network.${internet ? " Machines elsewhere need a relay: see `murmura help connecting`." : ""}`;
}

let shownInvite = null;

// A new invite also lists the members that have joined, which does not outdate the earlier one.
const stillWorks = (old, { own_addresses: own, ...invite }) =>
  ["run_id", "reach", "note", "relay_addresses"].every((key) => String(old[key]) === String(invite[key])) && own.every((address) => old.addresses.includes(address));

function showInvite(invite) {
  if (!(shownInvite && stillWorks(shownInvite, invite))) {
    shownInvite = invite;
    byId("invite").textContent = invite.join_command;
    if (byId("copied").textContent) say(byId("copied"), "The invite has changed. Copy it again.");
  }
  const { note, secret, internet } = invite;
  byId("invitation").hidden = !byId("inviting").open;
  byId("consent").textContent = invite.internet_consent;
  for (const button of document.querySelectorAll("[data-internet]")) button.ariaPressed = button.dataset.internet === String(internet);
  say(byId("reach"), `${reachText(invite)}${note ? ` ${capitalized(note)}.` : ""}${secret ? " The invite is a secret, so send it privately." : ""}`);
}

// A router may open its port some seconds after the consent.
const updateInvite = follower("invite", showInvite);

byId("inviting").ontoggle = () => {
  byId("invitation").hidden = true;
  if (byId("inviting").open) report("invited", async (act) => showInvite(await act("invite")));
};

for (const button of document.querySelectorAll("[data-internet]"))
  button.onclick = () => report("consented", async (act) => {
    await act("configure", { internet: button.dataset.internet });
    showInvite(await act("invite"));
  }, "Updating the invite…");

byId("copy").onclick = () => report("copied", () => navigator.clipboard.writeText(byId("invite").textContent).then(() => "Copied."));

byId("reply").oninput = () => {
  if (byId("connected").matches(".bad")) say(byId("connected"));
};

byId("reply").onsubmit = (event) => {
  event.preventDefault();
  report("connected", async (act) => {
    const { name, peer_id: peer } = await act("connect", { code: written(byId("code")) });
    byId("reply").reset();
    refresh();
    return `Connected to ${name || short(peer)}.`;
  }, "Connecting, which can take 40 seconds…");
};
