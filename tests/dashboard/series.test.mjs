// Tests what the dashboard says about a time in the charts.

import assert from "node:assert/strict";
import test from "node:test";
import { highest, summarize } from "../../src/server/admin/dashboard/series.mjs";

const history = {
  interval_seconds: 5,
  bottleneck: ["wal", null, "apply", "apply", null, "wal", "apply"],
  leader: [null, "a", null, "a", null, "b", "a"],
};

test("the highest value is the first one in the selection", () => {
  const values = [9, null, 0, 5, 5, 7];
  assert.deepEqual(highest(values, [1, 4]), { value: 5, index: 3 });
  assert.deepEqual(highest(values, [1, 2]), { value: 0, index: 2 });
  assert.equal(highest(values, [1, 1]), null);
});

test("the longest wait comes first", () => {
  assert.deepEqual(summarize(history, [0, 6]).longest, [["apply", 15], ["wal", 10]]);
  assert.deepEqual(summarize(history, [1, 2]).longest, [["apply", 5]]);
});

test("neither the first leader nor a gap is a change of the leader", () => {
  assert.deepEqual(summarize(history, [0, 4]).changes, []);
});

test("a change of the leader at the start of the selection counts", () => {
  assert.deepEqual(summarize(history, [5, 6]).changes, [{ name: "b", before: "a", index: 5 }, { name: "a", before: "b", index: 6 }]);
});
