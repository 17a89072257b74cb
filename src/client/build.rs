//! Compiles `proto/` with protox: no `protoc` is needed on the machine.

use std::{env, fs, path::PathBuf};

const PROTOS: &[&str] = &[
    "authpb/auth.proto",
    "etcdserverpb/metadata.proto",
    "etcdserverpb/raft_internal.proto",
    "etcdserverpb/rpc.proto",
    "grpc/health.proto",
    "leasepb/lease.proto",
    "membershippb/membership.proto",
    "mvccpb/kv.proto",
    "raftpb/raft.proto",
    "snappb/snap.proto",
    "v3electionpb/v3election.proto",
    "v3lockpb/v3lock.proto",
    "versionpb/version.proto",
    "walpb/record.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files(PROTOS)?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // Let protox encode the descriptors: prost's descriptor types would lose the HTTP paths of the methods.
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;

    let mut files = compiler.include_source_info(true).file_descriptor_set();
    // prost would call the fields `clientURLs` and `peerURLs` `client_ur_ls` and `peer_ur_ls`. These names are used
    // only in Rust, not in messages or in `descriptors.bin`.
    for field in files.file.iter_mut().flat_map(|file| &mut file.message_type).flat_map(|message| &mut message.field) {
        field.name = field.name.take().map(|name| name.replace("URLs", "Urls"));
    }

    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::pb::codec::Codec")
        // Use types that contain the encoded form of records and events (see `pb::record`), so that responses copy
        // the stored bytes without decoding them.
        .extern_path(".mvccpb.KeyValue", "crate::pb::record::RawKeyValue")
        .extern_path(".mvccpb.Event", "crate::pb::record::RawEvent")
        .compile_fds(files)?;
    Ok(())
}
