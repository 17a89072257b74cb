//! Maps the HTTP paths of the gateway to gRPC methods, as defined by the options in `proto/`.

use std::{collections::HashMap, sync::LazyLock};

use actd_client::pb::{self, api::HttpRule};
use prost_reflect::{DescriptorPool, MethodDescriptor};

/// The gRPC method of each path. Built on first use, because most servers never receive a gateway request.
pub static ROUTES: LazyLock<HashMap<String, MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(pb::DESCRIPTORS).expect("the build writes valid descriptors");
    let http = pool.get_extension_by_name("google.api.http").expect("`proto/` defines the option");
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let routes = methods.flat_map(|method| {
        let rule = method.options().get_extension(&http).as_message().and_then(|rule| rule.transcode_to().ok());
        paths(rule.unwrap_or_default()).into_iter().map(move |path| (path, method.clone()))
    });
    routes.collect()
});

fn paths(rule: HttpRule) -> Vec<String> {
    let first = Some(rule.post).filter(|path| !path.is_empty());
    first.into_iter().chain(rule.additional_bindings.into_iter().map(|rule| rule.post)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_are_found_by_their_paths() {
        assert_eq!(ROUTES.len(), 51);
        for path in ["/v3/lease/revoke", "/v3/kv/lease/revoke"] {
            assert_eq!(ROUTES[path].full_name(), "etcdserverpb.Lease.LeaseRevoke");
        }
        assert!(ROUTES["/v3/watch"].is_client_streaming());
        assert!(ROUTES.keys().all(|path| path.starts_with("/v3/")));
    }
}
