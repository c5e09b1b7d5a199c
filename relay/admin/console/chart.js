/** A time series chart. The pointer or the arrow keys show the values at any moment. */

import { h, put, svg } from "./dom.js";
import { rate, timeOfDay } from "./format.js";

const HEIGHT = 132;
const FOOT = 20;
const TOP = 8;
/** The symbol for each kind of mark, as an SVG path around the origin. @type {Record<string, string>} */
const SYMBOLS = { start: "M-4 4 0-4 4 4z", stop: "M-3.5-3.5h7v7h-7z", pause: "M-4-4h3v8h-3zM1-4h3v8H1z", resume: "M-3-4 4 0-3 4z", reload: "M0-4a4 4 0 1 0 .1 0z", failover: "M0-5 5 0 0 5-5 0z" };

/** @typedef {{at_ms: number, event: string}} Mark an event on the time axis */

/**
 * @typedef {object} Line
 * @property {string} name
 * @property {(values: readonly number[]) => number} [now] computes the headline number when no moment is selected
 */

/**
 * @typedef {object} Kind
 * @property {string} title
 * @property {string} about
 * @property {Line[]} lines two at most
 * @property {(value: number) => string} write
 * @property {number} least the top of the scale is never below this
 * @property {string} [unit] shown after the numbers
 * @property {string} [place] a CSS class: wide (two columns) or inset (in a detail panel)
 * @property {boolean} [peaks] when downsampling, draw the maximum instead of the mean
 * @property {number} [base] the base for rounding the grid lines: 10 or 1024
 */

/**
 * Return the mean of the last few values, which is steadier than the last value alone.
 * @param {readonly number[]} values
 */
function recentMean(values) {
  const last = values.slice(-5).filter(Number.isFinite);
  return last.reduce((sum, each) => sum + each, 0) / (last.length || 1);
}

/**
 * Round up for the top of the scale. The result halves neatly, because its half is labelled too.
 * @param {number} value
 * @param {number} base
 */
function rounded(value, base) {
  const unit = base === 1024 ? 1024 ** Math.max(0, Math.floor(Math.log(value) / Math.log(1024))) : 1;
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const factor = [1, 2, 4, 6, 8, 10].find((each) => value <= each * power * unit * 1.0001) ?? 10;
  return factor * power * unit;
}

/** The number of samples of a channel or queue in a list and in its details, and the milliseconds between them. */
export const [SPARK, SAMPLES, STEP_MS] = [24, 120, 5000];

/** @param {readonly number[]} values */
export const last = (values) => values.at(-1) ?? 0;

/** Render the latest rate, or a dash if there is none yet. @param {readonly number[]} values */
export const latestRate = (values) => h("span", { class: last(values) ? "" : "none" }, values.length ? rate(last(values)) : "–");

/** Render a small chart without axes, for a table cell. @param {...(readonly number[])} rows two at most */
export function spark(...rows) {
  const top = Math.max(1, ...rows.flat());
  return svg("svg", { class: "spark", width: 92, height: 22, "aria-hidden": "true" }, svg("line", { class: "ground", x1: 0, x2: 92, y1: 21, y2: 21 }), ...rows.map((row, number) =>
    svg("polyline", { class: `stroke line${number}`, points: row.map((value, at) => `${(SPARK - row.length + at) * 4},${(21 - (20 * value) / top).toFixed(1)}`).join(" ") })));
}

/** Return the start and end of each stretch of values that pass a test. @param {number[]} values @param {(value: number) => boolean} test */
function stretches(values, test) {
  /** @type {[number, number][]} */
  const found = [];
  values.forEach((value, at) => {
    if (!test(value)) return;
    const previous = found.at(-1);
    if (previous?.[1] === at) previous[1] += 1;
    else found.push([at, at + 1]);
  });
  return found;
}

/** Render the symbol of a mark, for a legend. @param {string} event */
export const symbol = (event) => svg("svg", { class: `mark ${event}`, width: 12, height: 12, viewBox: "-6 -6 12 12", "aria-hidden": "true" }, svg("path", { d: SYMBOLS[event] }));

export class Chart {
  /** @param {Kind} kind */
  constructor(kind) {
    this.kind = kind;
    /** @type {(readonly number[])[]} */
    this.rows = [];
    this.step = 1000;
    this.end = 0;
    this.slots = 600;
    /** @type {number | null} the selected moment, in steps before the end */
    this.back = null;
    this.width = 0;
    /** @type {readonly Mark[]} */
    this.marks = [];
    this.numbers = kind.lines.map(() => h("strong"));
    this.time = h("span", { class: "moment" });
    this.drawing = svg("svg", { height: HEIGHT, role: "img", "aria-label": `${kind.title}: ${kind.about}` });
    const plot = h(
      "div",
      {
        class: "plot", tabindex: 0, role: "group", "aria-label": `${kind.title}, arrow keys show earlier values`,
        pointermove: (/** @type {PointerEvent} */ event) => this.point(event.offsetX),
        pointerleave: () => this.select(null),
        blur: () => this.select(null),
        keydown: (/** @type {KeyboardEvent} */ event) => this.key(event),
      },
      this.drawing,
    );
    this.element = h(
      "section",
      { class: `card chart ${kind.place ?? ""}` },
      h("header", {}, h("h2", { title: kind.about }, kind.title), this.time),
      h(
        "p",
        { class: "now" },
        ...kind.lines.map((line, number) =>
          h("span", { class: `line${number}` }, this.numbers[number], kind.unit ? h("small", {}, kind.unit) : null, h("span", { class: "of" }, line.name))),
      ),
      plot,
    );
    new ResizeObserver(([entry]) => {
      this.width = Math.floor(entry.contentRect.width);
      this.draw();
    }).observe(plot);
  }

  /**
   * @param {(readonly number[])[]} rows the values of each line, oldest first; NaN where nothing was measured
   * @param {number} step milliseconds between values
   * @param {number} end the time of the last value, as Unix time in milliseconds
   * @param {number} slots the number of values that fill the chart
   * @param {readonly Mark[]} [marks]
   */
  show(rows, step, end, slots, marks = []) {
    Object.assign(this, { rows, step, end, slots, marks });
    this.draw();
  }

  /** @param {number} x */
  point(x) {
    this.select(Math.round((1 - x / this.width) * (this.slots - 1)));
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    const moved = { ArrowLeft: 1, ArrowRight: -1, PageUp: 30, PageDown: -30 }[event.key];
    if (event.key === "Escape") this.select(null);
    if (!moved) return;
    event.preventDefault();
    this.select((this.back ?? 0) + moved);
  }

  /** @param {number | null} back */
  select(back) {
    const known = (this.rows[0]?.length ?? 0) - 1;
    this.back = back === null || known < 0 ? null : Math.min(Math.max(back, 0), known);
    this.draw();
  }

  /** @param {number} back */
  x(back) {
    return this.width * (1 - back / (this.slots - 1));
  }

  draw() {
    const { kind, rows, width } = this;
    kind.lines.forEach((line, number) => {
      const values = rows[number] ?? [];
      const value = this.back === null ? (line.now ?? recentMean)(values) : values[values.length - 1 - this.back] ?? 0;
      const text = values.length && Number.isFinite(value) ? kind.write(value) : "–";
      if (this.numbers[number].textContent !== text) this.numbers[number].textContent = text;
    });
    this.time.textContent = this.back === null ? "" : timeOfDay(this.end - this.back * this.step, true);
    if (!width || !rows.length) return;
    // Draw at most one point per two pixels, or the line turns into a solid block.
    const stride = Math.ceil((2 * this.slots) / width);
    const lines = rows.map((row) => this.#downsample(row, stride));
    const top = rounded(Math.max(kind.least, ...lines.flat().filter(Number.isFinite)), kind.base ?? 10);
    const room = HEIGHT - FOOT - TOP;
    /** @param {number} value */
    const y = (value) => TOP + room * Math.max(0, 1 - value / top);
    this.drawing.setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
    this.drawing.setAttribute("width", String(width));
    put(
      this.drawing,
      ...[0, 0.5, 1].map((part) => svg("line", { class: part ? "grid" : "ground", x1: 0, x2: width, y1: y(top * part), y2: y(top * part) })),
      ...this.#gaps(lines[0], stride),
      ...lines.flatMap((values, number) => this.#line(values, stride, number, y)),
      ...[0.5, 1].map((part) => svg("text", { class: "scale", x: 4, y: y(top * part) + 12 }, kind.write(top * part))),
      ...this.#times(),
      ...this.marks.map((mark) => this.#mark(mark)),
      this.back === null ? null : svg("line", { class: "pointer", x1: this.x(this.back), x2: this.x(this.back), y1: TOP, y2: HEIGHT - FOOT }),
      ...(this.back === null ? [] : rows.map((row, number) => Number.isFinite(row[row.length - 1 - (this.back ?? 0)]) &&
        svg("circle", { class: `line${number}`, r: 3.5, cx: this.x(this.back ?? 0), cy: y(row[row.length - 1 - (this.back ?? 0)] ?? 0) }))),
    );
  }

  /** @param {readonly number[]} row @param {number} stride */
  #downsample(row, stride) {
    const values = [];
    for (let end = row.length; end > 0; end -= stride) {
      const some = row.slice(Math.max(0, end - stride), end);
      values.push(this.kind.peaks ? Math.max(...some) : some.reduce((sum, one) => sum + one, 0) / some.length);
    }
    return values;
  }

  /** @param {number[]} values newest first @param {number} stride @param {number} number @param {(value: number) => number} y */
  #line(values, stride, number, y) {
    let stroke = "";
    let area = "";
    for (const [first, end] of stretches(values, Number.isFinite)) {
      const points = values.slice(first, end).map((value, at) => `${this.x((first + at) * stride).toFixed(1)} ${y(value).toFixed(1)}`).join("L");
      stroke += `M${points}h0`;
      area += `M${points}V${y(0)}H${this.x(first * stride).toFixed(1)}Z`;
    }
    return stroke ? [svg("path", { class: `area line${number}`, d: area }), svg("path", { class: `stroke line${number}`, d: stroke })] : [];
  }

  /** Shade the times at which nothing was measured. @param {number[]} values newest first @param {number} stride */
  #gaps(values, stride) {
    return stretches(values, Number.isNaN).map(([first, end]) => {
      const x = this.x(end * stride);
      return svg("rect", { class: "gap", x, width: this.x((first - 1) * stride) - x, y: TOP, height: HEIGHT - FOOT - TOP });
    });
  }

  /** @param {Mark} mark */
  #mark({ at_ms, event }) {
    const x = this.x((this.end - at_ms) / this.step).toFixed(1);
    return svg("g", { class: `mark ${event}`, transform: `translate(${x} ${HEIGHT - FOOT})` }, svg("line", { y2: TOP + FOOT - HEIGHT }), svg("path", { d: SYMBOLS[event] }));
  }

  /** Return the time axis labels, at whole minutes or hours. */
  #times() {
    const span = this.step * (this.slots - 1);
    const steps = [1, 2, 5, 10, 60, 120, 240, 360, 720].map((minutes) => minutes * 60_000);
    const each = steps.find((one) => (this.width * one) / span > 70) ?? span;
    const zone = new Date(this.end).getTimezoneOffset() * 60_000;
    const marks = [];
    for (let at = Math.floor((this.end - zone) / each) * each + zone; at > this.end - span; at -= each) {
      const x = this.x((this.end - at) / this.step);
      if (x > 30 && x < this.width - 30) marks.push(svg("text", { class: "time", x, y: HEIGHT - 5 }, timeOfDay(at)));
    }
    return marks;
  }
}
