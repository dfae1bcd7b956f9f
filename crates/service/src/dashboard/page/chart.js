// Throughput and latency of a node over the last minutes.

import { element, formatMillis, formatNumber, setText } from "./dom.js";

const SVG = "http://www.w3.org/2000/svg";
const WIDTH = 600;
const HEIGHT = 120;
/** Shortest and longest time in milliseconds that a chart shows. In between, it shows all samples. */
const [SPAN_MIN, SPAN_MAX] = [10_000, 300_000];

// Positions in the rates of a node: the entries, and then three numbers for each kind of operation.
const [WRITES, READS, COMMITS, SYNCS] = [1, 4, 7, 10];
const P50 = 1;
const P99 = 2;

const CHARTS = [
  {
    title: "Throughput per second",
    format: formatNumber,
    lines: [
      ["entries", (rates) => rates[0]],
      ["writes", (rates) => rates[WRITES]],
      ["reads", (rates) => rates[READS]],
    ],
  },
  {
    title: "p50 latency",
    format: formatMillis,
    lines: [
      ["writes", (rates) => rates[WRITES + P50]],
      ["reads", (rates) => rates[READS + P50]],
      ["syncs", (rates) => rates[SYNCS + P50]],
    ],
  },
  {
    title: "p99 latency",
    format: formatMillis,
    lines: [
      ["writes", (rates) => rates[WRITES + P99]],
      ["commits", (rates) => rates[COMMITS + P99]],
      ["syncs", (rates) => rates[SYNCS + P99]],
    ],
  },
];

function svg(name, attributes) {
  const created = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) created.setAttribute(key, value);
  return created;
}

function create({ title, lines }) {
  const drawing = svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" });
  drawing.append(...lines.map((_, at) => svg("path", { class: `line line-${at}` })));
  const values = lines.map(([name], at) =>
    element("div", {}, element("dt", {}, element("i", { class: `key line-${at}` }), name), element("dd")),
  );
  return element(
    "figure",
    {},
    element("figcaption", {}, title, element("span", { class: "max" })),
    drawing,
    element("p", { class: "axis", "aria-hidden": "true" }, element("span", { class: "begin" }), element("span", {}, "now")),
    element("dl", {}, ...values),
  );
}

/** Returns the highest mark of an axis: 1, 2 or 5 times a power of ten. */
function axisEnd(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 0.001)));
  return [1, 2, 5, 10].map((factor) => factor * power).find((end) => end >= value) ?? 10 * power;
}

function formatAgo(millis) {
  return millis < 100_000 ? `${Math.round(millis / 1000)} seconds ago` : `${Math.round(millis / 6000) / 10} minutes ago`;
}

/** Returns the path of a line. Times without a value interrupt it. */
function pathOf(points, now, span, top) {
  let isOpen = false;
  return points
    .map(([time, value]) => {
      if (value == null) {
        isOpen = false;
        return "";
      }
      const x = WIDTH * (1 - (now - time) / span);
      const y = HEIGHT * (1 - value / top);
      const command = isOpen ? "L" : "M";
      isOpen = true;
      return `${command}${x.toFixed(1)} ${y.toFixed(1)}`;
    })
    .join("");
}

function update(figure, { title, format, lines }, samples) {
  const now = samples.at(-1)?.[0] ?? 0;
  const recent = samples.filter(([time]) => now - time <= SPAN_MAX);
  const span = Math.max(SPAN_MIN, now - (recent[0]?.[0] ?? now));
  const series = lines.map(([, read]) => recent.map(([time, rates]) => [time, read(rates)]));
  const top = axisEnd(Math.max(0, ...series.flat().map(([, value]) => value ?? 0)));
  setText(figure.querySelector(".max"), format(top));
  setText(figure.querySelector(".begin"), formatAgo(span));
  figure.querySelectorAll("path").forEach((path, at) => path.setAttribute("d", pathOf(series[at], now, span, top)));
  const latest = series.map((points) => format(points.at(-1)?.[1] ?? (format === formatMillis ? null : 0)));
  figure.querySelectorAll("dd").forEach((value, at) => setText(value, latest[at]));
  const label = `${title}: ${lines.map(([name], at) => `${name} ${latest[at]}`).join(", ")}`;
  figure.querySelector("svg").setAttribute("aria-label", label);
}

let lastTime = null;
let lastNode = null;

export function showCharts(container, node, samples) {
  if (container.children.length === 0) container.append(...CHARTS.map(create));
  // There is a sample for each second, and an update more often.
  const time = samples.at(-1)?.[0];
  if (time === lastTime && node === lastNode) return;
  [lastTime, lastNode] = [time, node];
  CHARTS.forEach((chart, at) => update(container.children[at], chart, samples));
}
