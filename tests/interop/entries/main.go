// Prints unusual log entries that the decoder of etcd 3.7 accepts, for ../log_entries.rs.
//
// Each line has an entry, and the regular entry with the same effect, both in base64.
//
//	go run . 2000 | gzip -9n >../../data/unusual-entries.gz
package main

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	wire "google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	reflect "google.golang.org/protobuf/reflect/protoreflect"
)

const txnField, headerField = 6, 100

var random = rand.New(rand.NewSource(1))
var entryFields = (&pb.InternalRaftRequest{}).ProtoReflect().Descriptor().Fields()

// The fields with requests. Of several, the first one decides what etcd does.
var requests = []wire.Number{3, 1013, 1102, 1202, 1300, 1301, 1302, 9900, 4, 5, 6, 7, 8, 9, 11, 10, 1012, 1000, 1011,
	1100, 1101, 1103, 1104, 1105, 1200, 1203, 1204, 1201, 1106, 1107}

func pick[T any](items ...T) T { return items[random.Intn(len(items))] }

// Encodes a field with any wire type.
func strayField(number wire.Number) []byte {
	kind := pick(wire.VarintType, wire.Fixed32Type, wire.Fixed64Type, wire.BytesType, wire.StartGroupType)
	tag := wire.AppendTag(nil, number, kind)
	switch kind {
	case wire.VarintType:
		return append(tag, pick("\x01", "\x80\x00", "\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01")...)
	case wire.Fixed32Type:
		return wire.AppendFixed32(tag, 7)
	case wire.Fixed64Type:
		return wire.AppendFixed64(tag, 7)
	case wire.BytesType:
		return wire.AppendString(tag, pick("", "x", "\x08\x01"))
	}
	// Inside a group, Go accepts higher field numbers than elsewhere.
	content := strayField(pick[wire.Number](1, 2, 1<<31-1))
	depth := pick(1, 1, 1, 2, 2, 101)
	end := wire.AppendTag(nil, number, wire.EndGroupType)
	return slices.Concat(bytes.Repeat(tag, depth), content, bytes.Repeat(end, depth))
}

// Encodes a field with the right wire type. A message has its fields in any order, some twice, and stray ones.
func knownField(field reflect.FieldDescriptor, levels int) []byte {
	var content []byte
	switch field.Kind() {
	case reflect.StringKind, reflect.BytesKind:
		content = []byte(pick("", "a", "b"))
	case reflect.MessageKind:
		inner := field.Message().Fields()
		for range min(levels, 1+random.Intn(4)) {
			if inner.Len() == 0 || random.Intn(5) == 0 {
				content = append(content, strayField(wire.Number(1+random.Intn(inner.Len()+1)))...)
			} else {
				content = append(content, knownField(inner.Get(random.Intn(inner.Len())), levels-1)...)
			}
		}
	default:
		return wire.AppendVarint(wire.AppendTag(nil, field.Number(), wire.VarintType), pick[uint64](0, 1, 2, 1<<32, 1<<64-1))
	}
	return wire.AppendBytes(wire.AppendTag(nil, field.Number(), wire.BytesType), content)
}

func randomEntry() []byte {
	request := pick(txnField, pick(requests...), pick(requests...))
	known := func(number wire.Number) []byte { return knownField(entryFields.ByNumber(number), 6) }
	extra := pick(nil, nil, known(pick(request, headerField, pick(requests...))), strayField(pick(1, 2, request, headerField)))
	fields := [][]byte{known(request), known(headerField), extra}
	random.Shuffle(len(fields), func(a, b int) { fields[a], fields[b] = fields[b], fields[a] })
	entry := slices.Concat(fields...)
	if random.Intn(3) == 0 {
		entry[random.Intn(len(entry))] ^= 1 << random.Intn(8)
	}
	return entry
}

// Returns nil if the entry would end etcd.
func regularForm(entry []byte) []byte {
	var decoded pb.InternalRaftRequest
	if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(entry, &decoded) != nil || decoded.Header == nil {
		return nil
	}
	regular := pb.InternalRaftRequest{Header: decoded.Header}
	if decoded.ID != 0 {
		regular.Header.ID = decoded.ID
	}
	for _, number := range requests {
		if field := entryFields.ByNumber(number); decoded.ProtoReflect().Has(field) {
			regular.ProtoReflect().Set(field, decoded.ProtoReflect().Get(field))
			encoded, _ := proto.Marshal(&regular)
			return encoded
		}
	}
	return nil
}

func main() {
	for left, _ := strconv.Atoi(os.Args[1]); left > 0; {
		entry := randomEntry()
		if regular := regularForm(entry); regular != nil {
			fmt.Println(base64.StdEncoding.EncodeToString(entry), base64.StdEncoding.EncodeToString(regular))
			left--
		}
	}
}
