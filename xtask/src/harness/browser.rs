//! [`Browser`]: a headless Chromium that shows the dashboard of a node.
//!
//! It is controlled through `chromedriver`, with the protocol <https://www.w3.org/TR/webdriver2/>.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_base::clock::Stopwatch;
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use data_encoding::BASE64;
use serde_json::{Value, json};

use super::ports::Ports;
use super::process::{Process, SpawnOptions, installed};

/// Timeout for the start of the browser, and for each request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a screenshot.
const PICTURE_BYTES: usize = 32 << 20;
/// The name under which the protocol returns the id of an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser with one page.
#[derive(Debug)]
pub struct Browser {
    http: HttpClient,
    /// The address of `chromedriver`.
    address: String,
    session: String,
    _driver: Process,
    _ports: Ports,
}

impl Browser {
    /// Starts a browser that opens `url`. Its log is in `directory`.
    pub async fn open(directory: &Path, url: &str) -> anyhow::Result<Self> {
        let mut ports = Ports::default();
        let port = ports.reserve()?;
        let options = SpawnOptions {
            args: &[&format!("--port={port}")],
            env: &[],
            log: &directory.join("browser.log"),
            namespace: None,
            line_sender: None,
        };
        let path = installed("chromedriver", "chromium-driver")?;
        let mut browser = Self {
            http: HttpClient::default(),
            address: format!("127.0.0.1:{port}"),
            session: String::new(),
            _driver: Process::start(&path, options)?,
            _ports: ports,
        };
        browser.started().await?;
        // The sandbox of Chromium does not work for root.
        let args = ["--headless=new", "--no-sandbox", "--window-size=1280,940"];
        let wanted =
            json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": args}}}});
        let session = browser.call(Method::Post, "/session", &wanted).await?;
        let session = session["sessionId"].as_str().context("no session")?;
        browser.session = format!("/session/{session}");
        browser
            .session_call(Method::Post, "/url", &json!({"url": url}))
            .await?;
        Ok(browser)
    }

    async fn started(&self) -> anyhow::Result<()> {
        let watch = Stopwatch::start();
        while let Err(error) = self.call(Method::Get, "/status", &Value::Null).await {
            if watch.elapsed() > TIMEOUT {
                return Err(error).context("chromedriver does not respond");
            }
            tokio::time::sleep(super::POLL_EVERY).await;
        }
        Ok(())
    }

    /// Reloads the page, and runs `script` before the page's own scripts.
    pub async fn reopen_after(&self, script: &str) -> anyhow::Result<()> {
        let command = "Page.addScriptToEvaluateOnNewDocument";
        let body = json!({"cmd": command, "params": {"source": script}});
        self.session_call(Method::Post, "/goog/cdp/execute", &body)
            .await?;
        self.session_call(Method::Post, "/refresh", &json!({}))
            .await?;
        Ok(())
    }

    /// Runs `script` in the page, and returns its result.
    pub async fn run(&self, script: &str, args: &[&str]) -> anyhow::Result<Value> {
        let script = json!({"script": script, "args": args});
        self.session_call(Method::Post, "/execute/sync", &script)
            .await
    }

    /// Returns the text of the element that `selector` (CSS) finds.
    pub async fn text(&self, selector: &str) -> anyhow::Result<String> {
        let script = "return document.querySelector(arguments[0])?.textContent ?? ''";
        let text = self.run(script, &[selector]).await?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Emulates a phone in dark mode.
    pub async fn emulate_phone(&self) -> anyhow::Result<()> {
        let size = json!({"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": true});
        let dark = json!({"features": [{"name": "prefers-color-scheme", "value": "dark"}]});
        for (command, params) in [
            ("Emulation.setDeviceMetricsOverride", size),
            ("Emulation.setEmulatedMedia", dark),
        ] {
            let body = json!({"cmd": command, "params": params});
            self.session_call(Method::Post, "/goog/cdp/execute", &body)
                .await?;
        }
        Ok(())
    }

    /// Returns the width of the page, and the colour of its background.
    pub async fn look(&self) -> anyhow::Result<(u64, String)> {
        let script = "return [document.documentElement.scrollWidth, \
                      getComputedStyle(document.documentElement).backgroundColor]";
        let seen = self.run(script, &[]).await?;
        let colour = seen[1].as_str().unwrap_or_default().to_owned();
        Ok((seen[0].as_u64().context("no width")?, colour))
    }

    /// Clicks the button with `text` within the element `part`.
    pub async fn click(&self, part: &str, text: &str) -> anyhow::Result<()> {
        let watch = Stopwatch::start();
        loop {
            let clicked = self.click_once(part, text).await;
            // The page can replace a button between the two requests, so the click is retried.
            let is_replaced =
                |error: &anyhow::Error| format!("{error:#}").contains("stale element");
            match clicked {
                Err(error) if is_replaced(&error) && watch.elapsed() < TIMEOUT => {}
                clicked => return clicked.with_context(|| format!("cannot click `{text}`")),
            }
        }
    }

    async fn click_once(&self, part: &str, text: &str) -> anyhow::Result<()> {
        let path = format!("//{part}//button[normalize-space(.)='{text}' or span='{text}']");
        let wanted = json!({"using": "xpath", "value": path});
        let found = self.session_call(Method::Post, "/element", &wanted).await?;
        let element = found[ELEMENT].as_str().context("no element")?;
        let click = format!("/element/{element}/click");
        self.session_call(Method::Post, &click, &json!({}))
            .await
            .map(drop)
    }

    /// Presses one key after the other, wherever the focus is.
    pub async fn press(&self, keys: &str) -> anyhow::Result<()> {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let strokes: Vec<Value> = keys.chars().flat_map(stroke).collect();
        let actions = json!({"actions": [{"type": "key", "id": "keyboard", "actions": strokes}]});
        self.session_call(Method::Post, "/actions", &actions)
            .await
            .map(drop)
    }

    /// Saves a screenshot of the page.
    pub async fn picture(&self, file: &Path) -> anyhow::Result<()> {
        let picture = self
            .session_call(Method::Get, "/screenshot", &Value::Null)
            .await?;
        let picture = BASE64.decode(picture.as_str().unwrap_or_default().as_bytes())?;
        ensure!(!picture.is_empty(), "the screenshot is empty");
        if let Some(directory) = file.parent() {
            std::fs::create_dir_all(directory)?;
        }
        std::fs::write(file, picture).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Closes the browser.
    pub async fn close(self) -> anyhow::Result<()> {
        self.session_call(Method::Delete, "", &Value::Null)
            .await
            .map(drop)
    }

    async fn session_call(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<Value> {
        self.call(method, &format!("{}{path}", self.session), body)
            .await
    }

    async fn call(&self, method: Method, path: &str, body: &Value) -> anyhow::Result<Value> {
        let mut request = HttpRequest::new(method, path)
            .timeout(TIMEOUT)
            .response_limit_bytes(PICTURE_BYTES);
        if method == Method::Post {
            request = request.json_body(body);
        }
        let response = self.http.send(&self.address, request).await?;
        let mut document: Value = serde_json::from_slice(response.body())?;
        let value = document["value"].take();
        if !response.is_success() {
            let message = value["message"].as_str().unwrap_or_default();
            bail!("{}", message.lines().next().unwrap_or_default());
        }
        Ok(value)
    }
}
