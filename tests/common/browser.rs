//! A real browser for tests of the server's web page: Chromium without a window, driven by ChromeDriver.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A browser without a window, driven over the WebDriver protocol.
pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
    _profile: tempfile::TempDir,
}

impl Browser {
    pub fn start(width: u32) -> Self {
        Self::start_with(width, None)
    }

    /// The browser sends the client certificate in the PKCS #12 file `certificate`, which has no password. It trusts
    /// any server.
    pub fn start_with(width: u32, certificate: Option<&Path>) -> Self {
        let (chromium, driver) = (crate::tool("chromium"), crate::tool("chromedriver"));
        let [port] = crate::free_ports();
        let profile = tempfile::tempdir().expect("create a directory");
        let mut driver = Command::new(driver);
        if let Some(certificate) = certificate {
            import_certificate(certificate, profile.path());
            driver.env("HOME", profile.path());
        }
        let driver = driver.arg(format!("--port={port}")).stdout(Stdio::null()).spawn().expect("chromedriver starts");
        let mut browser = Self { driver, port, session: String::new(), _profile: profile };
        // chromedriver accepts connections a moment before it can start a browser.
        let is_ready = || browser.try_send("GET", "/status", &json!({})).is_ok_and(|status| status["ready"] == true);
        crate::eventually("chromedriver is ready", is_ready);
        let mut args = vec![
            "--headless".to_owned(),
            "--disable-gpu".into(),
            "--disable-quic".into(),
            "--no-first-run".into(),
            "--disable-background-networking".into(),
            "--disable-component-update".into(),
            "--disable-sync".into(),
            "--disable-dev-shm-usage".into(),
            format!("--window-size={width},1000"),
            format!("--user-data-dir={}", browser._profile.path().display()),
        ];
        if rustix::process::geteuid().is_root() {
            args.push("--no-sandbox".into());
        }
        let mut options = json!({ "args": args, "binary": chromium });
        if certificate.is_some() {
            let any_certificate = json!({ "*,*": { "setting": { "filters": [{}] } } });
            options["prefs"] =
                json!({ "profile.content_settings.exceptions.auto_select_certificate": any_certificate });
        }
        // Chromium makes no window narrower than 500 pixels.
        if width < 500 {
            options["mobileEmulation"] = json!({ "deviceMetrics": { "width": width, "height": 850, "pixelRatio": 1 } });
        }
        let logs = json!({ "browser": "ALL" });
        let wanted = json!({ "browserName": "chrome", "acceptInsecureCerts": true, "goog:chromeOptions": options, "goog:loggingPrefs": logs });
        let created = browser.send("POST", "/session", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.session = created["sessionId"].as_str().unwrap_or_else(|| panic!("{created}")).to_owned();
        browser
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> Value {
        self.try_send(method, path, body).expect("a response of chromedriver")
    }

    fn try_send(&self, method: &str, path: &str, body: &Value) -> io::Result<Value> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(2 * TIMEOUT))?;
        let body = body.to_string();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}",
            body.len()
        );
        write!(socket, "{head}\r\n\r\n{body}")?;
        // chromedriver does not close the connection, so the header determines the length of the response.
        let (mut reader, mut length) = (BufReader::new(socket), 0);
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            if reader.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some((name, value)) = line.split_once(':')
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse().expect("a number");
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        let value: Value = serde_json::from_slice(&body)?;
        Ok(value["value"].clone())
    }

    pub fn open(&self, url: &str) {
        self.send("POST", &format!("/session/{}/url", self.session), &json!({ "url": url }));
    }

    /// Runs JavaScript on the page and returns its result.
    pub fn run(&self, script: &str) -> Value {
        let path = format!("/session/{}/execute/sync", self.session);
        self.send("POST", &path, &json!({ "script": script, "args": [] }))
    }

    /// Waits until this JavaScript expression is true on the page.
    pub fn wait_for(&self, expression: &str) {
        crate::eventually(expression, || {
            let is_true = self.run(&format!("return !!({expression})")) == json!(true);
            is_true.then_some(()).ok_or_else(|| self.run("return document.body.innerText"))
        });
    }

    /// Waits until the element with this selector is visible and contains `text`.
    pub fn wait_for_text(&self, selector: &str, text: &str) {
        let element = format!("document.querySelector({selector:?})");
        self.wait_for(&format!("{element}?.checkVisibility() && {element}.innerText.includes({text:?})"));
    }

    /// Presses the mouse button in the middle of an element, and releases it `distance` pixels to the right.
    pub fn drag(&self, selector: &str, distance: i32) {
        let script =
            format!("const found = document.querySelector({selector:?}); found.scrollIntoView(); return found");
        let actions = json!([
            { "type": "pointerMove", "origin": self.run(&script), "x": 0, "y": 0 },
            { "type": "pointerDown", "button": 0 },
            { "type": "pointerMove", "origin": "pointer", "x": distance, "y": 0 },
            { "type": "pointerUp", "button": 0 },
        ]);
        let mouse = json!({ "actions": [{ "type": "pointer", "id": "mouse", "actions": actions }] });
        assert_eq!(self.send("POST", &format!("/session/{}/actions", self.session), &mouse), Value::Null);
    }

    pub fn click(&self, selector: &str) {
        self.wait_for(&format!("document.querySelector({selector:?})"));
        self.run(&format!("document.querySelector({selector:?}).click()"));
    }

    /// Saves a picture of the whole page in the directory `SCREENSHOTS`, if that variable is set.
    pub fn screenshot(&self, name: &str) {
        let Some(dir) = std::env::var_os("SCREENSHOTS") else { return };
        let command = json!({ "cmd": "Page.captureScreenshot", "params": { "captureBeyondViewport": true } });
        let picture = self.send("POST", &format!("/session/{}/goog/cdp/execute", self.session), &command);
        let png = STANDARD.decode(picture["data"].as_str().expect("a picture")).expect("base64");
        std::fs::write(Path::new(&dir).join(format!("{name}.png")), png).expect("write the picture");
    }

    /// Returns the errors in the console of the page.
    pub fn errors(&self) -> Vec<Value> {
        let log = self.send("POST", &format!("/session/{}/se/log", self.session), &json!({ "type": "browser" }));
        log.as_array().expect("a list").iter().filter(|entry| entry["level"] == "SEVERE").cloned().collect()
    }
}

/// On Linux, Chromium reads certificates from a database in the home directory.
fn import_certificate(file: &Path, home: &Path) {
    let dir = home.join(".pki/nssdb");
    std::fs::create_dir_all(&dir).expect("create a directory");
    let database = format!("sql:{}", dir.display());
    let created = Command::new(crate::tool("certutil")).args(["-N", "--empty-password", "-d", &database]).status();
    let imported = Command::new(crate::tool("pk12util")).args(["-W", "", "-d", &database, "-i"]).arg(file).status();
    assert!(created.is_ok_and(|status| status.success()) && imported.is_ok_and(|status| status.success()));
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() {
            self.send("DELETE", &format!("/session/{}", self.session), &json!({}));
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
