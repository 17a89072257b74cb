// Tests which time the charts show, and what the dashboard says about it.

import assert from "node:assert/strict";
import test from "node:test";
import { overlaps, spanOf, spanOfIncident, zoom } from "../../src/server/admin/dashboard/series.mjs";

const NOW = 1_800_000_000;

test("the default period fits the data, up to an hour", () => {
  assert.deepEqual([0, 300, 301, 3000, 50000].map(age => spanOf({}, NOW, NOW - age).last), [300, 300, 900, 3600, 3600]);
});

test("an address chooses the time, unless it is invalid", () => {
  assert.deepEqual(spanOf({ from: "10", to: "70" }, NOW, NOW), { from: 10, to: 70 });
  assert.deepEqual(spanOf({ last: "120" }, NOW, NOW), { from: NOW - 120, to: NOW, last: 120 });
  for (const values of [{ from: "70", to: "10" }, { from: "1", to: "Infinity" }, { last: "-1" }, { last: "x" }]) {
    assert.equal(spanOf(values, NOW, NOW).last, 300);
  }
});

test("zooming keeps the middle, and stays within the last day", () => {
  const ages = (from, to, factor, shift) => Object.values(zoom({ from: NOW - from, to: NOW - to }, factor, shift, NOW)).map(time => NOW - time);
  assert.deepEqual(ages(1000, 600, .5, 0), [900, 700]);
  assert.deepEqual(ages(1000, 600, 1, -.5), [1200, 800]);
  assert.deepEqual(ages(500, 500, 3, 0), [530, 470]);
  assert.deepEqual(ages(400, 0, 2, 0), [800, 0]);
  assert.deepEqual(ages(86400, 86000, 1, -.5), [86400, 86000]);
  assert.deepEqual(ages(86400, 0, 2, 0), [86400, 0]);
});

test("an incident that goes on reaches until now", () => {
  const isShown = end_ms => overlaps(spanOfIncident({ start_ms: 1000, end_ms }, NOW), { from: NOW - 60, to: NOW });
  assert.deepEqual([null, 2000].map(isShown), [true, false]);
});
