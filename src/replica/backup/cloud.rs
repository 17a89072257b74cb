//! Connects to the object stores of Amazon, Google and Microsoft, with the credentials that their own tools use.
//!
//! The crate `object_store` reads the environment, Google's default credentials, and the identities of machines and
//! pods. This file adds the profiles in `~/.aws`.

use std::{env, path::PathBuf, sync::Arc, time::Duration};

use actd_client::names;
use object_store::{
    Certificate, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key},
    azure::MicrosoftAzureBuilder,
    client::{DnsFuture, DnsResolver, HttpClient, HttpConnector, ReqwestConnector},
    gcp::GoogleCloudStorageBuilder,
};

pub(crate) fn connect(scheme: &str, bucket: &str) -> object_store::Result<Arc<dyn ObjectStore>> {
    // Fail fast, so that operators soon see an unreachable target. The uploader retries for as long as necessary.
    let retry = RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(10), ..RetryConfig::default() };
    Ok(match scheme {
        "s3" => Arc::new(
            s3()?
                .with_bucket_name(bucket)
                .with_retry(retry)
                .with_http_connector(Connector { authorities: aws_authorities()? })
                .build()?,
        ),
        "gs" => Arc::new(
            GoogleCloudStorageBuilder::from_env()
                .with_bucket_name(bucket)
                .with_retry(retry)
                .with_http_connector(Connector::default())
                .build()?,
        ),
        _ => Arc::new(
            MicrosoftAzureBuilder::from_env()
                .with_container_name(bucket)
                .with_retry(retry)
                .with_http_connector(Connector::default())
                .build()?,
        ),
    })
}

/// Opens HTTP connections. It looks up names like the rest of the server.
#[derive(Debug, Default)]
struct Connector {
    /// Certificate authorities that are trusted in addition to those of the system.
    authorities: Vec<Certificate>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = options.clone().with_dns_resolver(Arc::new(Resolver));
        let options = self.authorities.iter().cloned().fold(options, ClientOptions::with_root_certificate);
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true");
        match ReqwestConnector::default().connect(&options) {
            // The library refuses a system without certificate authorities, even if they are not needed.
            Err(_) if allows_http => ReqwestConnector::default().connect(&options.with_no_system_certificates(true)),
            client => client,
        }
    }
}

#[derive(Debug)]
struct Resolver;

impl DnsResolver for Resolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let host_port = format!("{host}:0");
        Box::pin(async move { Ok(names::resolve(&host_port).await?.iter().map(|address| address.ip()).collect()) })
    }
}

fn aws_authorities() -> object_store::Result<Vec<Certificate>> {
    let Some(path) = env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else { return Ok(Vec::new()) };
    let unreadable = |e| {
        let text = format!("cannot read {} (AWS_CA_BUNDLE): {e}", path.display());
        object_store::Error::Generic { store: "S3", source: text.into() }
    };
    Certificate::from_pem_bundle(&std::fs::read(&path).map_err(unreadable)?)
}

fn s3() -> object_store::Result<AmazonS3Builder> {
    let mut builder = AmazonS3Builder::from_env();
    let profile = env::var("AWS_PROFILE").unwrap_or_else(|_| "default".to_owned());
    // The environment has priority, and credentials must not come from two places.
    let has_credentials = builder.get_config_value(&S3Key::AccessKeyId).is_some();
    let settings = [
        ("aws_access_key_id", S3Key::AccessKeyId),
        ("aws_secret_access_key", S3Key::SecretAccessKey),
        ("aws_session_token", S3Key::Token),
        ("region", S3Key::Region),
        ("endpoint_url", S3Key::Endpoint),
    ];
    for (variable, name) in [("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")] {
        let path = env::var_os(variable).map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".aws").join(name)));
        let text = path.and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
        for (name, key) in settings {
            let is_set = builder.get_config_value(&key).is_some() || has_credentials && name.starts_with("aws_");
            if let Some(value) = profile_value(&text, &profile, name).filter(|_| !is_set) {
                builder = builder.with_config(key, value);
            }
        }
    }
    let endpoints = [builder.get_config_value(&S3Key::Endpoint), env::var("AWS_ENDPOINT_URL_S3").ok()];
    let invalid = |reason: &str| Err(object_store::Error::Generic { store: "S3", source: reason.into() });
    let is_url = |endpoint: &String| {
        endpoint.parse::<http::Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
    };
    if !endpoints.iter().flatten().all(is_url) {
        return invalid("AWS_ENDPOINT_URL must be a URL that begins with http:// or https://");
    }
    let mut values =
        [S3Key::AccessKeyId, S3Key::Token, S3Key::Region].into_iter().filter_map(|key| builder.get_config_value(&key));
    if values.any(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
        return invalid("the access key, token or region contains a space or a line break");
    }
    Ok(builder.with_allow_http(endpoints.iter().flatten().any(|endpoint| endpoint.starts_with("http://"))))
}

/// Returns a value from the section `[profile]` or `[profile profile]` of an INI file.
fn profile_value<'a>(text: &'a str, profile: &str, name: &str) -> Option<&'a str> {
    let is_heading = |line: &str| {
        let section = line.trim().strip_prefix('[').and_then(|line| line.strip_suffix(']'));
        section.is_some_and(|section| section.strip_prefix("profile ").unwrap_or(section).trim() == profile)
    };
    let section = text.lines().skip_while(|line| !is_heading(line)).skip(1).take_while(|line| !line.starts_with('['));
    section
        .filter_map(|line| line.split_once('='))
        .find(|(key, _)| key.trim_end() == name)
        .map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::profile_value;

    #[test]
    fn values_come_only_from_the_selected_profile() {
        let text = "[default]\n# region = old\nregion = eu-west-1\n\n[profile backup]\naws_session_token=a=b\n";
        assert_eq!(profile_value(text, "default", "region"), Some("eu-west-1"));
        assert_eq!(profile_value(text, "default", "aws_session_token"), None);
        assert_eq!(profile_value(text, "backup", "aws_session_token"), Some("a=b"));
        assert_eq!(profile_value(text, "other", "region"), None);
    }
}
