// Tests how the dashboard shows values.

import assert from "node:assert/strict";
import test from "node:test";
import { bestView, preview, render } from "../../src/server/admin/dashboard/value.mjs";

/** A protobuf field with up to 127 bytes of content. */
const field = (number, ...content) => String.fromCharCode(number << 3 | 2, content.join("").length) + content.join("");
const pod = (...fields) => btoa(`k8s\0${field(1, field(1, "v1"), field(2, "Pod"))}${field(2, ...fields)}`);

test("the view depends on the content", () => {
  const values = ['{"a":1}', "[]", "12", "{", "", "\xc3\xa4", "a\0", "\xffa", "k8s\0", "k8s"];
  assert.deepEqual(values.map(value => bestView(btoa(value))),
    ["json", "json", "text", "text", "text", "text", "hex", "hex", "kubernetes", "text"]);
});

test("large values are not formatted", () => {
  assert.equal(bestView(btoa(`["${"x".repeat(64 << 10)}"]`)), "text");
  const lines = render(btoa("x".repeat(128 << 10)), "hex").split("\n");
  assert.deepEqual([lines[0], lines.length], ["The first 64 KiB of 128 KiB:", 4097]);
});

test("JSON is indented", () => {
  assert.equal(render(btoa('{"a":[1]}'), "json"), '{\n  "a": [\n    1\n  ]\n}');
  assert.throws(() => render(btoa("{"), "json"), SyntaxError);
});

test("JSON keeps all digits", () => {
  assert.equal(render(btoa("[12345678901234567891]"), "json"), "[\n  12345678901234567891\n]");
});

test("hex has offsets and aligned text", () => {
  assert.deepEqual(render(btoa("0123456789abcde \0\x7f~"), "hex").split("\n"), [
    "000000  30 31 32 33 34 35 36 37 38 39 61 62 63 64 65 20  0123456789abcde ",
    "000010  00 7f 7e                                         ..~",
  ]);
});

test("previews are short", () => {
  assert.equal(preview(), "");
  assert.equal(preview(btoa("\0\xfe")), "00 fe");
  assert.equal(preview(btoa("\xff".repeat(100))).split(" ").length, 40);
  // The preview reads 480 bytes, which end within a character here.
  assert.equal(preview(btoa(`a${"\xc3\xa4".repeat(300)}`)), `a${"ä".repeat(119)}`);
  assert.equal(preview(pod(field(1, field(1, "shop"), field(3, "default")))), "Pod default/shop");
  assert.equal(preview(pod(field(1, field(1, "shop")))), "Pod shop");
});

test("Kubernetes objects show their metadata by name, and other fields by number", () => {
  const created = field(8, "\x08\x80\x01"), minusOne = `\x08${"\xff".repeat(9)}\x01`;
  const metadata = field(1, field(1, "shop"), created, field(11, field(1, "app"), field(2, "web")));
  const spec = field(2, minusOne, field(3, "Always"), field(4, "\xff\0"), field(5, "a\nb"));
  assert.equal(render(pod(metadata, spec), "kubernetes"), `apiVersion: v1
kind: Pod
metadata:
  name: shop
  created: 1970-01-01T00:02:08.000Z
  labels:
    app: web

# The other fields. Protobuf stores their numbers instead of names.
2:
  1: -1
  3: "Always"
  4: ff 00
  5: "a\\nb"`);
});

test("damaged Kubernetes objects are refused", () => {
  // Too short, field 0, an unknown wire type, and two numbers without an end.
  for (const damaged of ["\x1a\x05a", "\0\0", "\x0b", "\x08\x80", `\x08${"\x80".repeat(10)}\x01`]) {
    assert.throws(() => render(btoa(`k8s\0${damaged}`), "kubernetes"), /not valid protobuf/);
  }
  assert.equal(preview(btoa("k8s\0\x0b")), "6b 38 73 00 0b");
});
