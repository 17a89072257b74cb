//! Asks the API server of Kubernetes which pods the StatefulSet of this pod has.

use std::{env, fmt::Display, fs, ops::Range, time::Duration};

use actd_client::tls;
use actd_kit::{go::Url, sim};
use actd_store::cluster::{Member, bootstrap::InitialCluster};
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full, Limited};
use serde_json::Value;

use crate::peer::{dial, dial::DialOptions};

/// Where Kubernetes mounts the credentials of a pod.
const CREDENTIALS_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another attempt may succeed.
    #[error("cannot query Kubernetes about this pod: {0}")]
    NoResponse(String),
    #[error("cannot query Kubernetes about this pod: {0}")]
    Failed(String),
}

/// A pod, and what its StatefulSet wants at the moment.
#[derive(Debug)]
pub struct Pod {
    set: String,
    number: u64,
    /// The numbers of all pods. Empty if the StatefulSet is deleted, or scaled to 0.
    wanted: Range<u64>,
}

impl Pod {
    /// Asks about the pod with this name, in which this process runs.
    pub async fn read(name: &str) -> Result<Self, Error> {
        let (set, number) =
            split_pod_name(name).ok_or_else(|| Error::Failed(format!("{name} is not a pod of a StatefulSet")))?;
        Ok(Self::new(set, number, &get_stateful_set(set).await?))
    }

    fn new(set: &str, number: u64, stateful_set: &Value) -> Self {
        let is_deleted = !stateful_set["metadata"]["deletionTimestamp"].is_null();
        let first = stateful_set["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
        let replicas = stateful_set["spec"]["replicas"].as_u64().filter(|_| !is_deleted).unwrap_or(0);
        Self { set: set.to_owned(), number, wanted: first..first.saturating_add(replicas) }
    }

    /// Returns true if the StatefulSet was scaled down, so that this pod is not started again. Returns false if the
    /// whole StatefulSet is deleted, or scaled to 0 to stop all pods, because its data may be used again.
    pub fn is_scaled_down(&self) -> bool {
        self.is_beyond_size(self.number)
    }

    /// Like [`Self::is_scaled_down`], for the pod with this number.
    pub fn is_beyond_size(&self, number: u64) -> bool {
        !self.wanted.is_empty() && number >= self.wanted.end
    }

    /// Returns the smallest size at which the StatefulSet has the pod with this number.
    pub fn size_with(&self, number: u64) -> u64 {
        number.saturating_add(1).saturating_sub(self.wanted.start)
    }

    /// Returns a member for each pod of the StatefulSet. Their peer URLs are `own_urls` with the name of their pod.
    pub fn members(&self, own_urls: &[String]) -> Result<InitialCluster, Error> {
        let own_name = format!("{}-{}", self.set, self.number);
        if let Some(url) = own_urls.iter().find(|url| !url.contains(&own_name)) {
            return Err(Error::Failed(format!("the peer URL {url} must contain the name of the pod, {own_name}")));
        }
        let mut pairs = Vec::new();
        for name in self.wanted.clone().map(|number| format!("{}-{number}", self.set)) {
            pairs.extend(own_urls.iter().map(|url| format!("{name}={}", url.replacen(&own_name, &name, 1))));
        }
        InitialCluster::parse(&pairs.join(",")).map_err(|e| Error::Failed(e.to_string()))
    }
}

/// Returns the number of `member` if it has the name and the peer URLs of a pod in the same StatefulSet as the pod
/// `own_name`.
pub fn pod_number(member: &Member, own_name: &str, own_urls: &[String]) -> Option<u64> {
    let (before, after) = own_urls.first()?.split_once(own_name)?;
    let name = member.peer_urls.iter().find_map(|url| url.strip_prefix(before)?.strip_suffix(after))?;
    let is_pod_url = |url: &String| own_urls.iter().any(|own| own.replacen(own_name, name, 1) == *url);
    // A member has no name before its first start.
    let is_pod = member.peer_urls.iter().all(is_pod_url) && (member.name == name || !member.is_started());
    let ((set, number), (own_set, _)) = split_pod_name(name).zip(split_pod_name(own_name))?;
    (is_pod && set == own_set).then_some(number)
}

/// Splits the name of a pod into that of its StatefulSet and the number of the pod.
fn split_pod_name(pod: &str) -> Option<(&str, u64)> {
    let (set, number) = pod.rsplit_once('-')?;
    Some((set, number.parse().ok()?))
}

/// Returns the StatefulSet with this name in the namespace of this pod, or null if there is none.
async fn get_stateful_set(set: &str) -> Result<Value, Error> {
    let failed = |e: &dyn Display| Error::Failed(e.to_string());
    let no_response = |e: &dyn Display| Error::NoResponse(e.to_string());
    if let Some(machine) = sim::machine() {
        let size = machine.stateful_set_size().await.ok_or_else(|| no_response(&"timeout"))?;
        return Ok(serde_json::json!({ "spec": { "replicas": size } }));
    }
    let variable = |name: &str| env::var(name).map_err(|_| Error::Failed(format!("{name} is not set")));
    let read = |name: &str| {
        let path = format!("{CREDENTIALS_DIR}/{name}");
        fs::read_to_string(&path).map_err(|e| Error::Failed(format!("{path}: {e}")))
    };
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let url = Url::parse(&format!("https://{host}:{port}")).map_err(|e| failed(&e))?;
    let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{set}", read("namespace")?.trim());
    let settings = tls::Settings { trusted_ca_file: format!("{CREDENTIALS_DIR}/ca.crt"), ..tls::Settings::default() };
    let options = DialOptions {
        tls: Some(tls::Connector::new(&settings).map_err(|e| failed(&e))?),
        local_address: None,
        connect_timeout: TIMEOUT,
        read_timeout: Some(TIMEOUT),
        write_timeout: Some(TIMEOUT),
        handshake_runtime: None,
    };
    let mut connection = dial::connect::<Full<bytes::Bytes>>(&url, options).await.map_err(|e| no_response(&e))?;
    let request = Request::builder()
        .method(Method::GET)
        .uri(&path)
        .header(header::HOST, dial::host_header(&url))
        .header(header::AUTHORIZATION, format!("Bearer {}", read("token")?.trim()))
        .body(Full::default())
        .map_err(|e| failed(&e))?;
    let response = connection.send_request(request).await.map_err(|e| no_response(&e))?;
    let (status, body) = (response.status(), Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await);
    let body = body.map_err(|e| no_response(&e))?.to_bytes();
    if status == http::StatusCode::NOT_FOUND {
        return Ok(Value::Null);
    }
    if !status.is_success() {
        let reason = format!("{path}: {status} {}", String::from_utf8_lossy(&body).trim());
        return Err(if status.is_server_error() { no_response(&reason) } else { failed(&reason) });
    }
    serde_json::from_slice(&body).map_err(|e| failed(&e))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_pods_beyond_the_number_of_replicas_are_scaled_down() {
        assert_eq!(split_pod_name("my-etcd-12"), Some(("my-etcd", 12)));
        assert_eq!(split_pod_name("etcd"), None);
        let is_scaled_down = |set: &Value, number| Pod::new("db", number, set).is_scaled_down();
        let set = json!({ "metadata": {}, "spec": { "replicas": 3 } });
        assert_eq!([2, 3, 4].map(|number| is_scaled_down(&set, number)), [false, true, true]);
        let shifted = json!({ "metadata": {}, "spec": { "replicas": 1, "ordinals": { "start": 5 } } });
        assert_eq!([5, 6].map(|number| is_scaled_down(&shifted, number)), [false, true]);
        let stopped = json!({ "metadata": {}, "spec": { "replicas": 0 } });
        assert!(!is_scaled_down(&stopped, 2), "all pods are stopped, and their data is kept");
        let deleted = json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" }, "spec": { "replicas": 1 } });
        assert!(!is_scaled_down(&deleted, 2));
        assert!(!is_scaled_down(&Value::Null, 2), "without a StatefulSet, the member stays");
    }

    #[test]
    fn a_member_is_a_pod_only_with_its_name_and_all_its_urls() {
        let number = |name: &str, urls: &[&str]| {
            let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
            let member = Member { name: name.to_owned(), peer_urls, ..Member::default() };
            pod_number(&member, "db-1", &["https://db-1.db:2380".to_owned()])
        };
        let url = "https://db-12.db:2380";
        assert_eq!([number("db-12", &[url]), number("", &[url])], [Some(12); 2]);
        assert_eq!(number("db-3", &[url]), None);
        assert_eq!(number("db-12", &[url, "https://10.0.0.1:2380"]), None);
        assert_eq!(number("db-12", &["https://db-12.db.other-site:2380"]), None);
        assert_eq!(number("other-12", &["https://other-12.db:2380"]), None);
    }

    #[test]
    fn each_pod_is_a_member() {
        let members = |set: Value, url: &str| Pod::new("db", 1, &set).members(&[url.to_owned()]);
        let two = json!({ "spec": { "replicas": 2 } });
        let found = members(two.clone(), "https://db-1.db-1-headless:2380").unwrap();
        assert_eq!(found.to_string(), "db-0=https://db-0.db-1-headless:2380,db-1=https://db-1.db-1-headless:2380");
        assert_eq!(members(Value::Null, "https://db-1:2380").unwrap().names().count(), 0);
        let refusal = members(two, "https://10.0.0.1:2380").unwrap_err().to_string();
        assert!(refusal.ends_with("must contain the name of the pod, db-1"), "{refusal}");
    }
}
