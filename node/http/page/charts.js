// The curves, drawn with uPlot. page.js calls `showCurves` with each history.
"use strict";

const MARKS_LISTED = 12;
const SYMBOLS = { join: "▼", amendment: "◆", best: "★" };
const AXIS_FONT = "12px system-ui, sans-serif";
const DRAG_PX_MIN = 10;
const MARGIN = 0.05; // of the range, above and below the curves
const WHOLE_STEPS = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((factor) => factor * 10 ** power)).flat();

const themed = (name) => () => getComputedStyle(document.body).getPropertyValue(name);
const markText = (mark) => `step ${figure(mark.step)}: ${mark.text}`;
const tickText = (value) => (value && Math.abs(value) < 1e-4 ? value.toExponential() : value.toLocaleString("en", { maximumSignificantDigits: 12 }));

function axisWidth({ ctx }, labels) {
  ctx.save();
  ctx.font = AXIS_FONT;
  const widths = (labels ?? []).map((label) => ctx.measureText(label).width);
  ctx.restore();
  return Math.ceil(Math.max(0, ...widths)) + 10;
}

const linearRange = (plot, low, high) => uPlot.rangeNum(Math.min(low, 0), high, MARGIN, true);

function logRange(plot, low, high) {
  const margin = Math.max((high / low) ** MARGIN, 1.001);
  return [low / margin, high * margin];
}

// uPlot's own ticks would leave a range such as 2.1 to 2.9 without a label.
function logTicks(plot, axis, low, high) {
  const digits = Math.max(1, Math.ceil(2 - Math.log10(high / low - 1)));
  return [0.1, 0.37, 0.63, 0.9].map((share) => Number((low * (high / low) ** share).toPrecision(digits)));
}

// Turns lists of [step, value] into uPlot's columns. After a rewind, a step's later value counts.
function aligned(lines) {
  const steps = [...new Set(lines.flat().map(([step]) => step))].sort((a, b) => a - b);
  return [steps, ...lines.map((line) => new Map(line)).map((values) => steps.map((step) => values.get(step) ?? null))];
}

// Two curves by step.
class Chart {
  plot = null;
  #box;
  #buttons;
  #hint = make("span");
  #content;
  #marks = make("div");
  #zoom = null; // the first and the last step shown; an infinite end follows the run

  constructor(id) {
    this.#box = byId(id);
    const zoomIn = make("button", { id: `${id}-zoom`, "aria-describedby": `${id}-title` }, "Zoom in");
    const reset = make("button", { id: `${id}-reset`, "aria-describedby": `${id}-title` }, "Reset");
    zoomIn.onclick = () => {
      const { min, max } = this.plot.scales.x;
      this.#zoomTo([(min + max) / 2, max]);
    };
    reset.onclick = () => this.#zoomTo(null);
    this.#buttons = make("p", { class: "zoom note", hidden: "" }, this.#hint, zoomIn, reset);
    this.#box.after(this.#buttons);
    new ResizeObserver(() => this.plot?.setSize(this.#size())).observe(this.#box);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot?.redraw());
  }

  show(lines, { label, marks = [], prefersLog = false }) {
    const data = aligned(lines), isEmpty = !data[0].length;
    const isLog = prefersLog && lines.flat().every(([, value]) => value > 0);
    if (isEmpty || isLog !== this.#content?.isLog) {
      this.plot?.destroy();
      this.plot = null;
    }
    this.#content = { data, label, marks, isLog };
    this.#buttons.hidden = isEmpty;
    if (!this.#hasCurve(this.#zoom)) this.#zoom = null;
    if (isEmpty) this.#box.replaceChildren(make("p", { class: "note" }, "No data yet."));
    else if (this.plot) this.plot.setData(data);
    else this.#create();
  }

  #size() {
    return { width: this.#box.clientWidth, height: this.#box.clientHeight };
  }

  #hasCurve(range) {
    return !range || this.#content.data[0].filter((step) => range[0] <= step && step <= range[1]).length > 1;
  }

  #zoomTo(range) {
    if (!this.#hasCurve(range)) return;
    this.#zoom = range && [range[0], range[1] >= this.#content.data[0].at(-1) ? Infinity : range[1]];
    this.plot.setData(this.#content.data);
  }

  #range() {
    const [steps] = this.#content.data;
    const [first, last] = this.#zoom ?? [steps[0], Infinity];
    return [first, Math.min(last, Math.max(steps.at(-1), steps[0] + 1))];
  }

  #create() {
    const { data, isLog } = this.#content;
    const axis = { font: AXIS_FONT, stroke: themed("--faint"), ticks: { show: false }, values: (plot, ticks) => ticks.map(tickText) };
    const newest = (plot, line) => [plot.data[line].findLastIndex((value) => value !== null)].filter((index) => index >= 0);
    const curve = (colour) => ({ stroke: colour, width: 2, spanGaps: true, points: { show: false, filter: newest, size: 6, fill: colour } });
    this.#box.replaceChildren();
    this.plot = new uPlot({
      ...this.#size(),
      padding: [18, 28, 0, 0],
      legend: { show: false },
      cursor: { show: false },
      series: [{}, curve(themed("--accent")), curve(themed("--second"))],
      scales: { x: { time: false, range: () => this.#range() }, y: isLog ? { distr: 3, range: logRange } : { range: linearRange } },
      axes: [
        { ...axis, size: 24, space: 64, incrs: WHOLE_STEPS, grid: { show: false } },
        { ...axis, size: axisWidth, grid: { stroke: themed("--rule"), width: 1 }, ...(isLog && { splits: logTicks, filter: (plot, ticks) => ticks }) },
      ],
      hooks: { draw: [(plot) => this.#annotate(plot)] },
    }, data, this.#box);
    this.plot.root.setAttribute("role", "img");
    this.plot.over.append(this.#marks);
    this.#zoomOnDrag(this.plot);
  }

  #annotate(plot) {
    const { label, marks } = this.#content, { min, max } = plot.scales.x;
    plot.root.setAttribute("aria-label", `${label}, steps ${figure(Math.ceil(min))} to ${figure(Math.floor(max))}`);
    update(this.#hint, Number.isFinite(this.#zoom?.[1]) ? "Later steps are hidden." : "Drag to zoom.");
    const visible = marks.filter(({ step }) => min <= step && step <= max);
    this.#marks.classList.toggle("crowded", visible.length > MARKS_LISTED);
    this.#marks.replaceChildren(...visible.map((mark) => {
      const line = make("div", { class: `mark ${mark.kind}`, title: markText(mark) }, make("span", {}, SYMBOLS[mark.kind]));
      line.style.left = `${plot.valToPos(mark.step, "x")}px`;
      return line;
    }));
  }

  // uPlot's own selection follows a mouse, but not a finger.
  #zoomOnDrag(plot) {
    const { over } = plot;
    const position = (event) => Math.max(0, Math.min(over.clientWidth, event.clientX - over.getBoundingClientRect().left));
    const select = (from, to) => plot.setSelect({ left: Math.min(from, to), width: Math.abs(to - from), top: 0, height: over.clientHeight });
    over.onpointerdown = (down) => {
      if (down.button) return;
      over.setPointerCapture(down.pointerId);
      over.onpointermove = (move) => select(position(down), position(move));
    };
    over.onpointerup = () => {
      const { left, width } = plot.select;
      if (width >= DRAG_PX_MIN) this.#zoomTo([left, left + width].map((x) => plot.posToVal(x, "x")));
    };
    over.onlostpointercapture = () => {
      over.onpointermove = null;
      select(0, 0);
    };
  }
}

const charts = { loss: new Chart("loss"), rate: new Chart("rate") };

function showCurves(curves, { mode, tokens_per_sample: tokens }) {
  const known = (points) => points.filter((point) => !point.includes(null));
  const column = (key) => known((curves[key] ?? []).map((value, index) => [curves.step[index], value]));
  const { marks = [], validation = column("held_out_loss") } = curves;
  charts.loss.show([column("loss"), known(validation)], { label: "Training and validation loss", marks, prefersLog: true });
  const rate = (key) => column(key).map(([step, value]) => [step, value * (tokens || 1)]);
  const own = rate("samples_per_second"), all = rate("run_samples_per_second"), title = `${tokens ? "Tokens" : "Samples"} per second`;
  byId("rate-legend").hidden = !all.length;
  byId("rate-title").textContent = all.length || mode === "pipeline" ? title : `${title} on this node`;
  charts.rate.show(all.length ? [all, own] : [own, []], { label: title });
  const listed = marks.filter((mark, index) => mark.kind === "best" || index >= marks.length - MARKS_LISTED);
  byId("marks").replaceChildren(
    ...listed.map((mark) => make("li", {}, make("span", { class: `mark ${mark.kind}` }, SYMBOLS[mark.kind]), ` ${markText(mark)}`)),
  );
}
