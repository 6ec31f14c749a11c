// The actions of the control page. page.js calls `showControls` with each status.
"use strict";

const form = byId("settings");
const fields = [...form.elements].filter((field) => field.name);
const written = (field) => (field.type === "checkbox" ? String(field.checked) : field.value.trim());

function showControls({ has_controls: hasControls, view }) {
  byId("controls").hidden = !hasControls;
  for (const button of document.querySelectorAll("[data-action]")) button.hidden = !view.actions.includes(button.dataset.action);
  const isPaused = view.activity.word === "paused";
  byId("pause").textContent = isPaused ? "Stay paused" : "Pause";
  byId("short-pause").hidden ||= isPaused;
}

const act = (name, params = {}) => ask(`/api/actions/${name}`, { method: "POST", body: JSON.stringify(params) });

// Runs `work`, and shows the text that it returns or its error.
async function report(box, work) {
  box.replaceChildren();
  try {
    box.replaceChildren((await work()) ?? "");
    box.className = "outcome";
  } catch (error) {
    box.replaceChildren(...withCode(isUnreachable(error) ? "The node is not responding. Try again in a moment." : capitalized(error.message)));
    box.className = "outcome bad";
  }
}

function fill(settings) {
  for (const field of fields) {
    if (field.type === "checkbox") field.checked = settings[field.name];
    else field.value = [settings[field.name] ?? []].flat().join(", ");
    field.dataset.saved = written(field);
  }
  form.hidden = false;
}

for (const button of document.querySelectorAll("[data-action]"))
  button.onclick = () => report(byId("acted"), async () => {
    const { action, seconds } = button.dataset;
    await act(action, seconds ? { for_s: Number(seconds) } : {});
    refresh();
  });

byId("limits").ontoggle = () => {
  form.hidden = true;
  if (byId("limits").open) report(byId("saved"), async () => fill((await act("settings")).settings));
};

form.onsubmit = (event) => {
  event.preventDefault();
  const edited = fields.filter((field) => written(field) !== field.dataset.saved); // a command may have changed the others
  report(byId("saved"), async () => {
    const { settings, reloads } = await act("configure", Object.fromEntries(edited.map((field) => [field.name, written(field)])));
    fill(settings);
    refresh();
    return reloads ? "Saved. The node hands over its work and loads the model again." : "Saved.";
  });
};

byId("inviting").ontoggle = () => {
  byId("invite").textContent = "";
  if (byId("inviting").open) report(byId("invited"), async () => {
    const { join_command: command, note, secret } = await act("invite");
    byId("invite").textContent = command;
    return `Run this on the other machine${note ? `; ${note}` : ""}.${secret ? " It is a secret, so send it privately." : ""}`;
  });
};

byId("copy").onclick = () => report(byId("invited"), () => navigator.clipboard.writeText(byId("invite").textContent).then(() => "Copied."));
