// Throughput and latency over the last minutes, with one line per node.

import { element, formatMillis, formatNumber, formatTime, setAttribute } from "./dom.js";

const HEIGHT = 256;
/** Shortest and longest time axis in seconds. In between, it covers all samples. */
const [SPAN_MIN, SPAN_MAX] = [30, 300];
/** Seconds without a sample after which a line has a gap. */
const GAP = 2.5;

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

// The selected tabs add up to a position in a node's rates: entries, then the rate, p50 and p99 of each operation.
const CHARTS = [
  {
    title: "Throughput",
    tabs: [{ Writes: 1, Reads: 4, "Log entries": 0 }],
    format: (rate) => `${rate < 1000 ? formatNumber(rate) : compact.format(rate)}/s`,
  },
  { title: "Latency", tabs: [{ Writes: 1, Reads: 4, Commits: 7, Disk: 10 }, { p50: 1, p99: 2 }], format: formatMillis },
];

const dark = matchMedia("(prefers-color-scheme: dark)");

function createTabs(choices, onSelect) {
  const click = ({ target }) => {
    for (const button of buttons) setAttribute(button, "aria-pressed", button === target);
    onSelect();
  };
  const create = ([name, value], at) => element("button", { type: "button", value, "aria-pressed": at === 0, click }, name);
  const buttons = Object.entries(choices).map(create);
  return element("div", { class: "tabs", role: "group" }, ...buttons);
}

function optionsOf(nodes, format, width) {
  const style = getComputedStyle(document.body);
  const color = (name) => style.getPropertyValue(name);
  const line = { stroke: color("--border"), width: 1 };
  const axis = { stroke: color("--muted"), font: `12px ${style.fontFamily}`, grid: line, ticks: { ...line, size: 4 } };
  // The legend shows the value under the cursor, or else the latest.
  const value = (plot, hovered, series, index) => {
    const shown = index === null ? plot.data[series]?.at(-1) : hovered;
    return shown == null ? "–" : format(shown);
  };
  // A sample between two gaps has no line, and needs a point.
  const filter = ({ data }, series) =>
    data[series].flatMap((sample, at, all) => (sample !== null && all[at - 1] == null && all[at + 1] == null ? [at] : []));
  return {
    width,
    height: HEIGHT,
    padding: [12, 28, 0, 0],
    cursor: { y: false, drag: { x: false }, sync: { key: "charts" } },
    legend: { markers: { width: 0, fill: (_, series) => color(nodes[series - 1].color) } },
    scales: { y: { range: (_plot, _min, max) => [0, max ? uPlot.rangeNum(0, max, 0.1, true)[1] : 1] } },
    axes: [
      { ...axis, size: 30, space: 80, grid: { show: false }, values: (_, ticks) => ticks.map((at) => formatTime(at * 1000)) },
      { ...axis, size: 62, space: 40, values: (_, ticks) => ticks.map(format) },
    ],
    series: [{}, ...nodes.map((node) => ({ label: node.label, stroke: color(node.color), width: 2, points: { show: false, filter }, value }))],
  };
}

/** Returns a time axis in seconds, and each node's latest sample at each of those times. */
function dataOf({ nodes, samples, now }, position) {
  const all = nodes.map(({ id }) => samples.get(id) ?? []);
  const end = Math.floor(now / 1000);
  const start = Math.ceil(Math.min(...all.map((own) => own[0]?.[0] ?? now)) / 1000);
  const span = Math.min(Math.max(end - start, SPAN_MIN), SPAN_MAX);
  const times = Array.from({ length: span + 1 }, (_, at) => end - span + at);
  const resample = (own) => {
    let next = 0;
    return times.map((time) => {
      while (own[next]?.[0] <= time * 1000) next++;
      const [at, rates] = own[next - 1] ?? [0];
      return time - at / 1000 < GAP ? rates[position] : null;
    });
  };
  return [times, ...all.map(resample)];
}

function createChart(container, { title, tabs, format }) {
  let [plot, layout, latest] = [null, "", null];
  const area = element("div", { class: "plot" });
  const head = element("div", { class: "head" }, element("h2", {}, title), ...tabs.map((choices) => createTabs(choices, draw)));
  container.append(element("section", { class: "card", "aria-label": title }, head, area));

  function draw() {
    if (!latest?.nodes.length) return;
    const position = [...head.querySelectorAll("[aria-pressed=true]")].reduce((sum, tab) => sum + Number(tab.value), 0);
    const data = dataOf(latest, position);
    const wanted = JSON.stringify([area.clientWidth, dark.matches, latest.nodes.map(({ label, color }) => [label, color])]);
    if (wanted === layout) return plot.setData(data);
    plot?.destroy();
    [plot, layout] = [new uPlot(optionsOf(latest.nodes, format, area.clientWidth), data, area), wanted];
  }

  addEventListener("resize", draw);
  dark.addEventListener("change", draw);
  return (cluster) => {
    // Updates arrive more often than samples.
    const isNew = Math.floor(cluster.now / 1000) !== Math.floor(latest?.now / 1000);
    latest = cluster;
    if (isNew) draw();
  };
}

/** Adds the charts to the page, and returns the functions that update them. */
export function createCharts(container) {
  return CHARTS.map((chart) => createChart(container, chart));
}
