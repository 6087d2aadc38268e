// Time series, and the view "Charts" with all of them.

import { call, Disconnected, latestOnly, messageOf } from "./api.js";
import { fill, html, labelled, write } from "./dom.js";
import { table } from "./table.js";

const HEIGHT = 170;
/** Interval of refreshes: that of the server's samples, or longer for Prometheus. */
const REFRESH_MS = { own: 4000, prometheus: 30_000 };
/** Time spans from Prometheus, s. */
const SPANS = { "1 hour": 3600, "6 hours": 21_600, "1 day": 86_400, "7 days": 604_800, "30 days": 2_592_000 };
/** Colours that are visible on light and dark ground. Dashes tell apart those that colour-blind people confuse. */
const COLOURS = ["#2f7fe0", "#d9730d", "#169c6b", "#c65aa5"];
const DASHES = [[], [6, 4]];
const AXIS = { stroke: "#7d8590", grid: { stroke: "#7d859033", width: 1 }, ticks: { show: false } };
const VALUES = new Intl.NumberFormat("en", { maximumSignificantDigits: 3, notation: "compact" });

/** @param {string} name */
function chart(name) {
  const [title, area, note] = [html("h2", {}, name), html("div"), html("p", { class: "quiet" })];
  const latest = latestOnly();
  /** @type {import("uplot") | null} */
  let plot = null;
  let seriesKey = "";
  const resized = new ResizeObserver(() => plot?.setSize({ width: area.clientWidth, height: HEIGHT }));
  resized.observe(area);

  /** @param {Chart} answer */
  function draw({ title: text, unit, plot: { times, series, left_out } }) {
    write(title, text);
    const more = left_out ? `and ${left_out} lower ones; the filter selects them` : "";
    write(note, series.length ? more : "no values in this time");
    /** @type {import("uplot").AlignedData} */
    const data = [times, ...series.map(([, values]) => values)];
    const key = JSON.stringify(series.map(([label]) => label));
    if (key === seriesKey) return plot?.setData(data);
    clear();
    seriesKey = key;
    if (!series.length) return;
    const format = (/** @type {number | null} */ value) => (value == null ? "-" : `${VALUES.format(value)} ${unit}`);
    /** @type {import("uplot").Series.Value} */
    const valueOrLast = (self, value, line, index) => format(index == null ? (self.data[line].at(-1) ?? null) : value);
    const lines = series.map(([label], n) => ({
      label,
      stroke: COLOURS[n % COLOURS.length],
      dash: DASHES[Math.floor(n / COLOURS.length)],
      width: 2,
      value: valueOrLast,
    }));
    /** @type {import("uplot").Options} */
    const options = {
      width: area.clientWidth,
      height: HEIGHT,
      series: [{ value: (_, at) => (at == null ? "latest" : new Date(at * 1000).toLocaleString()) }, ...lines],
      scales: { y: { range: (_, __, highest) => [0, 1.1 * highest || 1] } },
      axes: [
        { ...AXIS, space: 90, size: 30, values: (_, ticks) => ticks.map((at) => timeOf(at, ticks)) },
        { ...AXIS, size: 64, values: (_, ticks) => ticks.map(format) },
      ],
      cursor: { drag: { x: false } },
      legend: { markers: { dash: (_, line) => (line > COLOURS.length ? "dashed" : "solid") } },
    };
    plot = new uPlot(options, data, area);
  }

  function clear() {
    plot?.destroy();
    [plot, seriesKey] = [null, ""];
  }

  return {
    element: html("section", { class: "panel chart", "data-chart": name }, title, area, note),
    /**
     * @param {string} filter
     * @param {number} span_s
     */
    async load(filter, span_s) {
      try {
        const answer = await latest(call("chart", { name, filter, span_s }));
        if (answer && area.isConnected) draw(answer);
      } catch (error) {
        if (error instanceof Disconnected) throw error;
        clear();
        write(note, messageOf(error));
      }
    },
    close() {
      resized.disconnect();
      clear();
    },
  };
}

/**
 * The label of a tick, as exact as the distance between ticks requires.
 * @param {number} at Unix time, s
 * @param {number[]} ticks
 */
function timeOf(at, [first, second = first]) {
  const date = new Date(at * 1000);
  const day = date.toLocaleDateString(undefined, { month: "short", day: "numeric" });
  const time = date.toTimeString().slice(0, second - first < 60 ? 8 : 5);
  return second - first >= 86_400 || time === "00:00" ? day : time;
}

/**
 * Charts with a common time span and filter.
 * @param {About} about
 */
export function chartGroup(about) {
  /** @type {ReturnType<typeof chart>[]} */
  let charts = [];
  let loadedAt = 0;
  const spans = Object.entries(about.prometheus ? SPANS : {});
  const span = html(
    "select",
    { onchange: load },
    html("option", { value: 0 }, "since the dashboard's start, up to 1 hour"),
    ...spans.map(([text, value]) => html("option", { value }, `${text}, from Prometheus`)),
  );
  const filter = html("input", { type: "search", placeholder: "part of their names", oninput: load });
  const grid = html("div", { class: "charts" });
  const tools = html("div", { class: "tools" }, labelled("Time span", span), labelled("Series", filter));
  const element = html("div", { hidden: true }, tools, grid);

  async function load() {
    loadedAt = Date.now();
    await Promise.all(charts.map((chart) => chart.load(filter.value, Number(span.value))));
  }

  function close() {
    for (const chart of charts) chart.close();
  }

  return {
    element,
    close,
    /** @param {string[]} names */
    show(names) {
      close();
      charts = names.map(chart);
      fill(grid, ...charts.map((chart) => chart.element));
      element.hidden = !names.length;
      return load();
    },
    refresh() {
      if (Date.now() - loadedAt >= REFRESH_MS[span.value === "0" ? "own" : "prometheus"]) load();
    },
  };
}

/**
 * @param {About} about
 * @returns {View}
 */
export function chartsView(about) {
  const charts = chartGroup(about);
  const certificates = table(about, { name: "Certificates" });
  const loadCertificates = () => certificates.load({ resource: "certificates", limit: 10 }, "current");
  const title = html("h2", {}, "Certificates of the controllers that expire next");
  return {
    element: html("div", {}, html("h1", { class: "unseen" }, "Charts"), charts.element, title, certificates.element),
    close: charts.close,
    async show() {
      await Promise.all([charts.show(["packets", "drops", "shares", "metalinks", "tables"]), loadCertificates()]);
    },
    async refresh() {
      charts.refresh();
      await loadCertificates();
    },
  };
}
