// The charts of the tab Actors: the time by stage, latency and rejections, with a mark at each change of a limit. The page collects their points from
// `/cluster`, because `/history` has neither other members nor rejections. For the time before the page was opened, each member has its stages.

import { api, serverTime } from "./api.mjs";
import { addChart } from "./chart.mjs";
import { $, el, setContent, withCode } from "./dom.mjs";
import { clock, seconds } from "./format.mjs";
import { nameOf } from "./parts.mjs";
import { STAGE_COLORS, legendItem } from "./stages.mjs";

const SERIES = [
  { name: "write_p99_seconds", title: "Write latency, p99", unit: "seconds" },
  { name: "read_p99_seconds", title: "Read latency, p99", unit: "seconds" },
  { name: "rejected_per_second", title: "Rejections per second", unit: "count" },
];
const KINDS = { write: "Average write, by stage", read: "Average read, by stage" };
/** The highest layer comes first. */
const LAYERS = Object.keys(STAGE_COLORS).reverse();
/** The legend has the stages with at least this share of a write or a read. */
const LEGEND_SHARE = .02;
/** The charts show at least and at most this many seconds. They have a gap if the page got no answer for the third time. */
const SPAN_MIN = 120, SPAN_MAX = 900, GAP = 5;
/** This many changes are listed below the charts. */
const CHANGES_LISTED = 3;

/** @type {{ time: number, byMember: Record<string, Record<string, any>> }[]} */
let points = [];
/** @type {{ start_ms: number, text: string }[]} */
let changes = [];
const now = () => serverTime() / 1000;
const ignore = { select: () => {}, point: () => {} };
const stageCharts = Object.entries(KINDS).map(([kind, title]) => ({ kind,
  fill: addChart($("stage-charts"), { name: kind, title, unit: "stackedSeconds", layers: LAYERS.map(stage => STAGE_COLORS[stage]) }, ignore) }));
const charts = SERIES.map(series => addChart($("effect"), series, ignore));

export function addPoint(members) {
  const time = now(), last = points.at(-1)?.time ?? time;
  const values = ({ write_p99_seconds, read_p99_seconds, release, owners = [], latencies = [] }) => ({
    write_p99_seconds, read_p99_seconds, latencies, rejected_per_second: release ? owners.reduce((sum, owner) => sum + owner.refused_per_second, 0) : null,
  });
  // The offset of the server's clock can change.
  points = points.filter(point => time - SPAN_MAX < point.time && point.time < time);
  if (time - last > GAP) points.push({ time: time - GAP, byMember: {} });
  points.push({ time, byMember: Object.fromEntries(members.map(member => [member.id, values(member)])) });
}

export async function loadChanges() {
  // The banner says if the server does not answer.
  const story = await api(`/incidents?since=${SPAN_MAX}s`, { signal: AbortSignal.timeout(5000) }).catch(() => null);
  if (story) changes = story.incidents.filter(incident => incident.id === "limit");
}

/** Returns the time and the latencies of each point of a member. */
function stagePoints(member) {
  const toLatency = ([kind, micros]) => {
    const stages = Object.entries(micros).map(([stage, time]) => ({ stage, seconds: time / 1e6 }));
    return { kind, stages, seconds: stages.reduce((sum, { seconds }) => sum + seconds, 0) };
  };
  const earlier = (member.stage_history ?? []).filter(({ time }) => time < (points[0]?.time ?? now()));
  return [
    ...earlier.map(({ time, micros }) => ({ time, latencies: Object.entries(micros).map(toLatency) })),
    ...points.map(({ time, byMember }) => ({ time, latencies: byMember[member.id]?.latencies ?? [] })),
  ];
}

export function showEffect(member) {
  const stages = stagePoints(member);
  const span = { from: Math.min(stages[0]?.time ?? now(), now() - SPAN_MIN), to: now() };
  const shown = changes.filter(change => change.start_ms / 1000 >= span.from);
  const marks = shown.map(({ start_ms }) => ({ from: start_ms / 1000, to: start_ms / 1000, severity: "note" }));
  $("effect-title").textContent = `Clients of ${nameOf(member)}`;
  showStages(stages, span, marks);
  charts.forEach((fill, index) =>
    fill(points.map(point => point.time), points.map(point => point.byMember[member.id]?.[SERIES[index].name] ?? null), span, marks));
  setContent($("effect-marks"), shown.slice(-CHANGES_LISTED).map(({ start_ms, text }) =>
    el("span", {}, el("i", { class: "event" }), `${clock(start_ms / 1000)} `, withCode(text))));
}

function showStages(points, span, marks) {
  const named = new Map();
  for (const { kind, fill } of stageCharts) {
    const latencies = points.map(point => point.latencies.find(latency => latency.kind === kind));
    const upTo = (latency, layer) => latency.stages.reduce((sum, { stage, seconds }) => sum + (LAYERS.indexOf(stage) >= layer ? seconds : 0), 0);
    const edges = LAYERS.map((_, layer) => latencies.map(latency => latency ? upTo(latency, layer) : null));
    fill(points.map(point => point.time), edges[0], span, marks, edges);
    for (const latency of latencies.filter(Boolean)) {
      for (const { stage, seconds: time } of latency.stages.filter(stage => stage.seconds >= LEGEND_SHARE * latency.seconds)) {
        named.set(stage, Math.max(time, named.get(stage) ?? 0));
      }
    }
  }
  setContent($("stage-legend"), Object.keys(STAGE_COLORS).filter(stage => named.has(stage)).map(stage =>
    legendItem(stage, [stage, el("span", { class: "soft" }, ` up to ${seconds(named.get(stage))}`)])));
}
