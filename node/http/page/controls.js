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
  byId("controls").hidden = !hasControls;
  for (const button of document.querySelectorAll("[data-action]")) button.hidden = !view.actions.includes(button.dataset.action);
  const isPaused = view.activity.word === "paused";
  byId("pause").textContent = isPaused ? "Stay paused" : "Pause";
  byId("short-pause").hidden ||= isPaused;
  for (const box of document.querySelectorAll(".unanswered")) say(box, "The node is back. Try again.");
  if (!byId("invitation").hidden) updateInvite();
}

// --- sending actions ---

const post = (name, params = {}) => ask(`/api/actions/${name}`, { method: "POST", body: JSON.stringify(params) }, ACTION_MS);

function say(box, text = "", classes = "") {
  box.className = `outcome ${classes}`;
  if (box.textContent !== text) box.replaceChildren(...withCode(text)); // a screen reader announces each change
}

// Every action is safe to repeat.
async function postWhenReady(name, params, signal, onWait) {
  let heardMs = performance.now();
  for (;;) {
    signal.throwIfAborted();
    try {
      return await post(name, params);
    } catch (error) {
      if (error.status === DRAINING) heardMs = performance.now();
      else if (!isUnreachable(error) || performance.now() - heardMs > RESTART_MS) throw error;
    }
    onWait();
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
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

// Editing a form withdraws the error about it.
byId("controls").oninput = ({ target }) => {
  for (const box of target.closest("details").querySelectorAll(".bad")) say(box);
};

for (const button of document.querySelectorAll("[data-action]"))
  button.onclick = () => report("acted", async (act) => {
    const { action, seconds } = button.dataset;
    await act(action, seconds ? { for_s: Number(seconds) } : {});
    refresh();
  });

// --- hours and limits ---

function fill(settings, chosen = fields) {
  for (const field of chosen) {
    if (field.type === "checkbox") field.checked = settings[field.name];
    else field.value = [settings[field.name] ?? []].flat().join(", ");
    field.dataset.saved = written(field);
  }
  form.hidden = false;
}

byId("limits").ontoggle = () => {
  if (!byId("limits").open || byId("saved").matches(".waiting")) return;
  form.hidden = true;
  report("saved", async (act) => fill((await act("settings")).settings));
};

form.onsubmit = (event) => {
  event.preventDefault();
  const sent = new Map(fields.map((field) => [field, written(field)]));
  const edited = fields.filter((field) => written(field) !== field.dataset.saved); // a command may have changed the others
  report("saved", async (act) => {
    const { settings, reloads } = await act("configure", Object.fromEntries(edited.map((field) => [field.name, written(field)])));
    for (const field of edited) field.dataset.saved = sent.get(field);
    fill(settings, fields.filter((field) => written(field) === sent.get(field))); // keeps what was typed meanwhile
    refresh();
    return reloads ? "Saved. The node hands over its work and loads the model again." : "Saved.";
  });
};

// --- inviting ---

function reachText({ reach, internet }) {
  if (reach === "anywhere") return "It works from any network.";
  if (reach === "with a reply") return "On another network, it prints a reply code: enter that below.";
  return `It works only on this network.${internet ? " Machines elsewhere need a relay: see `murmura help connecting`." : ""}`;
}

function showInvite(invite) {
  const { join_command: command, note, secret, internet } = invite;
  byId("invitation").hidden = !byId("inviting").open;
  byId("consent").textContent = invite.internet_consent;
  for (const button of document.querySelectorAll("[data-internet]")) button.ariaPressed = button.dataset.internet === String(internet);
  if (byId("invite").textContent !== command) {
    byId("invite").textContent = command;
    if (byId("copied").textContent) say(byId("copied"), "The invite has changed. Copy it again.");
  }
  say(byId("reach"), `Run this on the other machine${note ? `; ${note}` : ""}.${secret ? " It is a secret, so send it privately." : ""} ${reachText(invite)}`);
}

let inviteUpdate = null;

// A router may open its port some seconds after the consent. The next status retries a failure.
function updateInvite() {
  inviteUpdate ??= post("invite").then(showInvite, () => {}).finally(() => (inviteUpdate = null));
}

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

byId("reply").onsubmit = (event) => {
  event.preventDefault();
  report("connected", async (act) => {
    const { name, peer_id: peer } = await act("connect", { code: written(byId("code")) });
    byId("reply").reset();
    refresh();
    return `Connected to ${name || short(peer)}.`;
  }, "Connecting, which can take 40 seconds…");
};
