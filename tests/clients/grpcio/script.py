"""Puts and gets a key through each target in the arguments."""

import sys

import grpc

# Encoded messages: the key `k`, and the value `stored`.
KEY = b"\x0a\x01k"
VALUE = b"\x12\x06stored"

for target in sys.argv[1:]:
    with grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)]) as channel:
        # Later calls take their headers from HPACK's dynamic table.
        for _ in range(3):
            try:
                channel.unary_unary("/etcdserverpb.KV/Put")(KEY + VALUE, timeout=10)
                response = channel.unary_unary("/etcdserverpb.KV/Range")(KEY, timeout=10)
            except grpc.RpcError as error:
                sys.exit(f"{target}: {error.code().name}: {error.details()}")
            assert b"stored" in response, (target, response)
print("all checks passed")
