//! The Cluster service of the gRPC proxy, and the registration of proxies. The member list for clients contains the
//! proxies instead of the real members, so that clients do not bypass the proxies.

use std::time::Duration;

use actd_client::{
    Cache, Client, Session,
    pb::etcdserverpb::{Member, MemberListRequest, MemberListResponse, PutRequest},
};
use serde_json::json;
use tokio::time::sleep;
use tonic::{Request, Response, Status};

use super::grpc::Proxy;

/// Pause before the proxy registers again, after an error or after its registration has expired.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The proxies that clients see in the member list.
#[derive(Debug)]
pub(crate) struct ListedProxies {
    /// The address of this proxy in the member list. If it is empty, clients see the real members.
    pub advertised_address: String,
    /// The host name of this machine. It is the name of this proxy in the member list.
    pub host: String,
    /// The registrations of all proxies. `None` if `--resolver-prefix` is not set.
    pub registrations: Option<Cache>,
}

impl ListedProxies {
    fn members(&self) -> Vec<Member> {
        let proxy_member = |name: &str, address: &str| Member {
            name: name.to_owned(),
            client_urls: vec![address.to_owned()],
            ..Default::default()
        };
        let registered = self.registrations.as_ref().map(|cache| {
            cache.read(|keys| {
                let values = keys.values().filter_map(|kv| serde_json::from_slice::<serde_json::Value>(&kv.value).ok());
                let member = |value: serde_json::Value| {
                    let details = value["Metadata"].as_str().and_then(|text| serde_json::from_str(text).ok());
                    let details: serde_json::Value = details.unwrap_or_default();
                    proxy_member(
                        details["name"].as_str().unwrap_or_default(),
                        value["Addr"].as_str().unwrap_or_default(),
                    )
                };
                values.map(member).collect::<Vec<_>>()
            })
        });
        registered
            .filter(|found| !found.is_empty())
            .unwrap_or_else(|| vec![proxy_member(&self.host, &self.advertised_address)])
    }
}

/// Registers this proxy with a key below `prefix`. Registers it again after an error, and when the registration has
/// expired.
pub(crate) async fn register(client: Client, prefix: String, address: String, host: String, ttl: Duration) {
    let metadata = json!({ "name": host }).to_string();
    let value = json!({ "Op": 0, "Addr": address, "Metadata": metadata }).to_string();
    loop {
        let registered = async {
            let session = Session::new(&client, ttl).await?;
            let key = format!("{prefix}/{address}");
            client.put_with(PutRequest::new(key, &value).with_lease(session.lease())).await?;
            session.expired().await;
            Ok::<(), actd_client::Error>(())
        };
        match registered.await {
            Ok(()) => tracing::warn!("this proxy's registration has expired; registering again"),
            Err(status) => tracing::warn!("cannot register this proxy: {status}; retrying"),
        }
        sleep(RETRY_PAUSE).await;
    }
}

impl Proxy {
    pub(super) async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        if self.listed_proxies.advertised_address.is_empty() {
            return Ok(Response::new(self.client_for(&request).0.member_list(request.into_inner()).await?));
        }
        Ok(Response::new(MemberListResponse { header: None, members: self.listed_proxies.members() }))
    }
}
