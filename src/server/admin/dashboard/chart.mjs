// One chart with axes and bands, drawn by the library uPlot. All charts share their cursor.

import { el } from "./dom.mjs";
import { bytes, clock, number, seconds, shortNumber } from "./format.mjs";

/** @import { Span } from "./series.mjs" */
/** @typedef {Span & { severity: string }} Band A band without a length is a line. */

const HEIGHT = 136, FONT = "11px system-ui, sans-serif";
/** A note that lasts is no trouble, so it has no band. */
const BAND_COLORS = { warning: "band", critical: "bad" };
const powers = (base, from, to) => Array.from({ length: to - from + 1 }, (_, index) => base ** (from + index));

/**
 * For each unit: how a value is shown, its scale, and its axis. Times have a logarithmic scale, because a single timeout would
 * otherwise flatten all other values.
 * @type {Record<string, { shown: typeof number, scale: uPlot.Scale, axis: uPlot.Axis }>}
 */
const UNITS = {
  count: { shown: number, scale: { range: (_, __, max) => [0, Math.max((max ?? 0) * 1.1, 1)] },
    axis: { values: (_, ticks) => ticks.map(shortNumber) } },
  bytes: { shown: bytes, scale: { range: (_, __, max) => [0, Math.max((max ?? 0) * 1.1, 1024)] },
    axis: { incrs: powers(2, 0, 50), values: (_, ticks) => ticks.map(bytes) } },
  stackedSeconds: { shown: seconds, scale: { range: (_, __, max) => [0, Math.max((max ?? 0) * 1.1, .001)] },
    axis: { values: (_, ticks) => ticks.map(tick => tick ? seconds(tick) : "0") } },
  seconds: { shown: seconds,
    scale: { distr: 3, range: (_, min, max) =>
      [10 ** Math.floor(Math.log10((min || .002) * .99)), 10 ** Math.ceil(Math.log10((max || .05) * .99))] },
    axis: { filter: (_, ticks) => ticks, values: (_, ticks) => ticks.map(seconds), splits: (_, __, min, max) => {
      const ticks = powers(10, Math.round(Math.log10(min)), Math.round(Math.log10(max)));
      return ticks.filter((_, index) => ticks.length <= 6 || index % 2 === 0);
    } } },
};

/** A canvas does not know the variables of the style sheet, whose values depend on the color scheme. */
function color(name, opacity = 1) {
  const probe = document.body.appendChild(el("i", { hidden: true, style: `color:var(--${name})` }));
  const value = getComputedStyle(probe).color.replace(")", ` , ${opacity})`);
  probe.remove();
  return value;
}

/** @type {(plot: uPlot, bands: Band[]) => void} */
function drawBands(plot, bands) {
  const { ctx, bbox } = plot, pixel = devicePixelRatio;
  ctx.save();
  ctx.beginPath(); ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height); ctx.clip();
  const x = time => Math.round(plot.valToPos(time, "x", true));
  // Each band replaces what is below it, so that colors do not mix. The worst bands come last.
  for (const [severity, name] of Object.entries(BAND_COLORS)) {
    ctx.fillStyle = color(name, .22);
    for (const { from, to } of bands.filter(band => band.severity === severity && band.from < band.to)) {
      const width = Math.max(x(to) - x(from), 2 * pixel);
      ctx.clearRect(x(from), bbox.top, width, bbox.height); ctx.fillRect(x(from), bbox.top, width, bbox.height);
    }
  }
  Object.assign(ctx, { strokeStyle: color("soft"), lineWidth: pixel });
  ctx.setLineDash([3 * pixel, 3 * pixel]);
  ctx.beginPath();
  for (const { from } of bands.filter(band => band.from === band.to)) {
    ctx.moveTo(x(from) + .5, bbox.top); ctx.lineTo(x(from) + .5, bbox.top + bbox.height);
  }
  ctx.stroke();
  ctx.restore();
}

/**
 * Adds a chart to `parent`, and returns the function that fills it.
 * @param {HTMLElement} parent
 * @param {{ name: string, title: string, unit: string, layers?: string[] }} series With `layers`, the area below the line has these
 *   colors, the highest first. The last argument of the returned function then has the upper edge of each.
 * @param {{ select: (span: Span | null) => void, point: (span: Span | null) => void }} on The user has selected a time, or
 *   points at one. `null` ends this.
 * @returns {(times: number[], values: (number | null)[], span: Span, bands: Band[], edges?: (number | null)[][]) => void}
 */
export function addChart(parent, { name, title, unit, layers = [] }, on) {
  const { shown, scale, axis } = UNITS[unit], label = el("span", { class: "number" }), area = el("div", { role: "img" });
  parent.append(el("div", { class: "chart", "data-series": name }, el("div", { class: "row spread" }, el("b", {}, title), label), area));
  let current = { span: { from: 0, to: 1 }, bands: /** @type {Band[]} */ ([]), highest: "" };
  /** @param {uPlot} plot */
  const showCursor = ({ cursor: { idx, left = -1 }, data, posToVal }) => {
    const isInside = idx != null && left >= 0;
    label.textContent = isInside ? `${clock(data[0][idx])} · ${shown(data[1][idx])}` : current.highest;
    on.point(isInside ? { from: posToVal(left - 3, "x"), to: posToVal(left + 3, "x") } : null);
  };
  const look = { font: FONT, stroke: () => color("soft"), ticks: { show: false }, grid: { stroke: () => color("line", .7), width: 1 } };
  const plot = new uPlot({
    width: 300, height: HEIGHT, padding: [10, 26, 0, 0], legend: { show: false },
    cursor: { y: false, sync: { key: "history", filters: { pub: type => ["mousemove", "mouseleave"].includes(type) } },
      drag: { setScale: false, dist: 5 }, bind: { dblclick: () => () => { on.select(null); return null; } } },
    scales: { x: { range: () => [current.span.from, current.span.to] }, y: scale },
    axes: [
      { ...look, size: 24, space: (_, __, min, max) => max - min < 240 ? 62 : 48,
        incrs: [10, 15, 30, ...[1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720].map(minutes => minutes * 60)],
        values: (_, ticks, __, ___, step) => ticks.map(time => clock(time).slice(0, step < 60 ? 8 : 5)) },
      { ...look, ...axis, size: 58, space: 24 },
    ],
    series: [{}, { stroke: () => color("accent"), width: 1.5,
      // A value between two gaps has no line.
      points: { show: false, size: 4, fill: () => color("accent"), filter: ({ data: [, values] }) =>
        [...values.keys()].filter(index => values[index] != null && values[index - 1] == null && values[index + 1] == null) } },
    ...layers.map(fill => ({ fill, width: 0, points: { show: false } }))],
    hooks: {
      drawClear: [plot => drawBands(plot, current.bands)],
      setCursor: [showCursor],
      setSelect: [({ select: { left, width }, posToVal, setSelect }) => {
        if (width > 0) on.select({ from: posToVal(left, "x"), to: posToVal(left + width, "x") });
        setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
      }],
    },
  }, [[], [], ...layers.map(() => [])], area);
  new ResizeObserver(() => area.clientWidth && plot.setSize({ width: area.clientWidth, height: HEIGHT })).observe(area);
  return (times, values, span, bands, edges = []) => {
    const visible = values.filter((value, index) => value != null && span.from <= times[index] && times[index] <= span.to);
    current = { span, bands, highest: visible.length ? `highest ${shown(Math.max(...visible.map(Number)))}` : "no values" };
    area.setAttribute("aria-label", `${title}: ${current.highest}`);
    plot.setData([times, values, ...edges]);
    showCursor(plot);
  };
}
