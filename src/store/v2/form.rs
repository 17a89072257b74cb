//! Reads the parameters of HTTP requests to the v2 API. The rules and errors are those of etcd 3.4.

use super::{CLIENT_KEYS_PREFIX, Error, ErrorCode, Path, Request, check_path};

/// The parameters of an HTTP request as pairs of name and value. If a name occurs twice, the first value is used.
/// Parameters in the body come before those in the URL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Form(Vec<(String, String)>);

/// Options for the content of the response. They are not part of the replicated request.
#[derive(Clone, Copy, Debug)]
pub struct ResponseOptions {
    /// If true, the response to a write contains only the name of the action, without the fields `node` and `prevNode`.
    /// The response to a deletion always contains them.
    pub without_nodes: bool,
    /// If true, listings include hidden keys and directories. etcd does not have this option.
    pub includes_hidden: bool,
}

impl Form {
    /// Adds the parameters in a text such as `a=1&b=2`.
    pub fn add(&mut self, text: &str) -> Result<(), Error> {
        let mut failed = None;
        for parameter in text.split('&').filter(|parameter| !parameter.is_empty()) {
            let decoded = match parameter.split_once('=').unwrap_or((parameter, "")) {
                _ if parameter.contains(';') => Err("invalid semicolon separator in query".to_owned()),
                (name, value) => unescape(name).and_then(|name| Ok((name, unescape(value)?))),
            };
            match decoded {
                Ok(parameter) => self.0.push(parameter),
                Err(reason) => _ = failed.get_or_insert(reason),
            }
        }
        failed.map_or(Ok(()), |reason| Err(Error::new(ErrorCode::InvalidForm, reason)))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    fn parse_number(&self, name: &str, code: ErrorCode) -> Result<Option<u64>, Error> {
        let parse = |text: &str| {
            let digits = text.bytes().all(|byte| byte.is_ascii_digit()).then_some(text);
            digits.and_then(|text| text.parse().ok()).ok_or_else(|| invalid_value(code, &format!("{name:?}")))
        };
        self.get(name).map(parse).transpose()
    }

    /// Returns the boolean parameter `name`. Error texts call it `name_in_errors`.
    fn parse_bool(&self, name: &str, name_in_errors: &str) -> Result<Option<bool>, Error> {
        let parse = |text| match text {
            "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
            "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
            _ => Err(invalid_value(ErrorCode::InvalidField, name_in_errors)),
        };
        self.get(name).map(parse).transpose()
    }

    fn is_on(&self, name: &str) -> Result<bool, Error> {
        Ok(self.parse_bool(name, &format!("{name:?}"))?.unwrap_or_default())
    }

    /// Creates the request that these parameters describe. `path` is the part of the URL after `/v2/keys`. `now` is the
    /// Unix time in nanoseconds.
    pub fn to_request(&self, method: &str, path: &str, now: i64) -> Result<(Request, ResponseOptions), Error> {
        let prev_index = self.parse_number("prevIndex", ErrorCode::IndexNotANumber)?;
        let since = self.parse_number("waitIndex", ErrorCode::IndexNotANumber)?;
        let recursive = self.is_on("recursive")?;
        let sorted = self.is_on("sorted")?;
        let wait = self.is_on("wait")?;
        let dir = self.is_on("dir")?;
        let quorum = self.is_on("quorum")?;
        let stream = self.is_on("stream")?;
        if wait && method != "GET" {
            return Err(Error::new(ErrorCode::InvalidField, r#""wait" can only be used with GET requests"#));
        }
        if self.get("prevValue") == Some("") {
            return Err(Error::new(ErrorCode::PrevValueRequired, r#""prevValue" cannot be empty"#));
        }
        let options = ResponseOptions {
            without_nodes: self.is_on("noValueOnSuccess")?,
            includes_hidden: self.get("hidden") == Some("true"),
        };
        let ttl = match self.get("ttl") {
            None | Some("") => None,
            Some(_) => self.parse_number("ttl", ErrorCode::TtlNotANumber)?,
        };
        let prev_exist = self.parse_bool("prevExist", "prevExist")?;
        let refresh = self.parse_bool("refresh", "refresh")?;
        let value = self.get("value").unwrap_or_default();
        if refresh == Some(true) {
            if !value.is_empty() {
                return Err(Error::new(ErrorCode::RefreshValue, "A value was provided on a refresh"));
            }
            if ttl.is_none() {
                return Err(Error::new(ErrorCode::RefreshTtlRequired, "No TTL value set"));
            }
        }
        let path = Path::new(path);
        check_path(&path)?;
        let request = Request {
            method: method.to_owned(),
            path: format!("{CLIENT_KEYS_PREFIX}{}", path.as_str()),
            value: value.to_owned(),
            dir,
            prev_value: self.get("prevValue").unwrap_or_default().to_owned(),
            prev_index: prev_index.unwrap_or_default(),
            prev_exist,
            // If the TTL is too large, the sum overflows, as in etcd.
            expiration: ttl.map_or(0, |ttl| now.wrapping_add((ttl as i64).wrapping_mul(1_000_000_000))),
            wait,
            since: since.unwrap_or_default(),
            recursive,
            sorted,
            quorum,
            time: now,
            stream,
            refresh,
            ..Request::default()
        };
        Ok((request, options))
    }
}

fn invalid_value(code: ErrorCode, name: &str) -> Error {
    Error::new(code, format!("invalid value for {name}"))
}

/// Decodes URL escapes such as `%41` and `+`. Bytes that are not valid UTF-8 are replaced, as in the answers of etcd.
fn unescape(text: &str) -> Result<String, String> {
    let mut decoded = Vec::new();
    let mut rest = text.as_bytes();
    while let [byte, tail @ ..] = rest {
        rest = tail;
        match (byte, tail) {
            (b'%', [high, low, tail @ ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                let digit = |byte: u8| (byte as char).to_digit(16).unwrap_or_default() as u8;
                decoded.push(digit(*high) << 4 | digit(*low));
                rest = tail;
            }
            (b'%', _) => {
                let wrong = String::from_utf8_lossy(&tail[..tail.len().min(2)]);
                return Err(format!("invalid URL escape {:?}", format!("%{wrong}")));
            }
            (b'+', _) => decoded.push(b' '),
            (byte, _) => decoded.push(*byte),
        }
    }
    Ok(String::from_utf8_lossy(&decoded).into_owned())
}
