// Tests names of keys, ranges and folders.

import assert from "node:assert/strict";
import test from "node:test";
import { decode, encode, folderOf, keysBelow, prefixEnd, shownName } from "../../src/server/admin/dashboard/encoding.mjs";

test("text is encoded as UTF-8, and keeps its byte order mark", () => {
  for (const text of ["", "a", "ä€😀", "\ufeffa"]) {
    assert.equal(encode(text), Buffer.from(text).toString("base64"));
    assert.equal(decode(encode(text)), text);
  }
  assert.equal(decode(undefined), "");
});

test("names that are not text are escaped", () => {
  assert.deepEqual(["/a b", "\xc3\xa4", "a\xff", "a\n", "\x7f", "\xc3\xa4\0"].map(shownName),
    ["/a b", "ä", "a\\xff", "a\\x0a", "\\x7f", "\\xc3\\xa4\\x00"]);
});

test("the end of a prefix is the same as in etcd", () => {
  assert.deepEqual(["/a/", "a\xfe", "a\xff\xff", "\xff", ""].map(prefixEnd), ["/a0", "a\xff", "b", "\0", "\0"]);
});

test("a range begins at its prefix, or where a list continues", () => {
  assert.deepEqual(keysBelow(""), { key: "AA==", range_end: "AA==" });
  assert.deepEqual(keysBelow("a"), { key: btoa("a"), range_end: btoa("b") });
  assert.deepEqual(keysBelow("a", "ax\0"), { key: btoa("ax\0"), range_end: btoa("b") });
});

test("a folder ends at the next slash, but is never only a slash", () => {
  assert.deepEqual(["", "/a", "/a/", "/a/b/"].map(prefix => folderOf("/a/b/c", prefix)), ["/a/", "/a/b/", "/a/b/", null]);
  assert.deepEqual(["a", "/a", "a/"].map(key => folderOf(key, "")), [null, null, "a/"]);
});
