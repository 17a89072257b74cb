//! The protobuf messages and gRPC clients of `proto/`, one module per package. Names and field numbers are the same as
//! in etcd.

pub mod codec;
pub mod record;

/// The compiled descriptors of every file in `proto/`, with the HTTP paths of methods.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

macro_rules! package {
    ($name:ident, $file:literal) => {
        #[allow(clippy::all, missing_docs)]
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", $file, ".rs"));
        }
    };
}

package!(api, "google.api");
package!(authpb, "authpb");
package!(etcdserverpb, "etcdserverpb");
package!(health, "grpc.health.v1");
package!(leasepb, "leasepb");
package!(membershippb, "membershippb");
package!(raftpb, "raftpb");
package!(snappb, "snappb");
package!(v3electionpb, "v3electionpb");
package!(v3lockpb, "v3lockpb");
package!(walpb, "walpb");
