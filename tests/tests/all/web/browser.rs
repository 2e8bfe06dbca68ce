//! Drives headless Chromium through ChromeDriver, with the few WebDriver commands that the tests need.

use super::dashboard::{Dashboard, PATIENCE, POLL_INTERVAL, Process, curl};
use anyhow::{Context, ensure};
use luna_tests::{Result, have, tool};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::process::Command;

pub(super) const TAB: &str = "\u{e004}";
pub(super) const ENTER: &str = "\u{e007}";

/// With these, it contacts nothing but the dashboard.
const OPTIONS: [&str; 9] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

pub(super) struct Browser {
    session: String,
    _driver: Process,
}

/// An open dialog, such as that of `alert(1)`, makes every command fail.
fn post(url: &str, body: Value) -> Result<Value> {
    let mut reply: Value = serde_json::from_str(&curl(&["--json", &body.to_string(), url])?)?;
    ensure!(reply["value"]["error"].is_null(), "{url}: {}", reply["value"]["message"]);
    Ok(reply["value"].take())
}

/// With `--port=0`, ChromeDriver picks a port that is free for IPv6, and exits if another test has it for IPv4. This socket does not listen, so
/// ChromeDriver can bind its port, but the kernel assigns that to nobody else.
fn reserve_port() -> Result<(OwnedFd, u16)> {
    let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    let port = SocketAddrV4::try_from(net::getsockname(&socket)?)?.port();
    Ok((socket, port))
}

impl Browser {
    /// `None` if Chromium is missing and the test may be skipped.
    pub(super) fn start() -> Result<Option<Self>> {
        if !have("chromium") || !have("chromedriver") {
            luna_prerequisite::missing("Chromium and ChromeDriver", luna_prerequisite::RUN_SETUP);
            return Ok(None);
        }
        let (_reservation, port) = reserve_port()?;
        let (driver, _) = Process::start(Command::new("chromedriver").arg(format!("--port={port}")), "started successfully")?;
        let url = format!("http://127.0.0.1:{port}/session");
        let args: Vec<&str> = OPTIONS.into_iter().chain(rustix::process::geteuid().is_root().then_some("--no-sandbox")).collect();
        let options = json!({ "binary": tool("sh", &["-c", "command -v chromium"])?.trim(), "args": args });
        let capabilities = json!({ "goog:chromeOptions": options, "goog:loggingPrefs": { "browser": "WARNING" } });
        let session = post(&url, json!({ "capabilities": { "alwaysMatch": capabilities } }))?;
        Ok(Some(Self { session: format!("{url}/{}", session["sessionId"].as_str().context("no session")?), _driver: driver }))
    }

    fn command(&self, name: &str, body: Value) -> Result<Value> {
        post(&format!("{}/{name}", self.session), body)
    }

    pub(super) fn open(&self, dashboard: &Dashboard, view: &str) -> Result {
        self.command("url", json!({ "url": dashboard.link(view) })).map(drop)
    }

    pub(super) fn evaluate(&self, expression: &str) -> Result<Value> {
        self.command("execute/sync", json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Waits until the visible elements that match show all these texts, in this order. The page must update itself.
    pub(super) fn see(&self, selector: &str, texts: &[&str]) -> Result {
        let expression =
            format!("[...document.querySelectorAll({})].filter(e => e.checkVisibility()).map(e => e.innerText).join(' ')", json!(selector));
        let mut shown = Value::Null;
        let found = luna_wait::poll(&format!("{texts:?} in {selector}"), PATIENCE, POLL_INTERVAL, || match self.evaluate(&expression) {
            Ok(text) => {
                shown = text;
                texts.iter().try_fold(shown.as_str()?, |rest, text| Some(rest.split_once(text)?.1)).map(|_| Ok(()))
            }
            Err(error) => Some(Err(error)),
        });
        found.with_context(|| format!("the page shows {shown}"))?
    }

    pub(super) fn click(&self, selector: &str) -> Result {
        let found = self.command("element", json!({ "using": "css selector", "value": selector }))?;
        let id = found.as_object().and_then(|reference| reference.values().next()?.as_str()).context("no element")?;
        self.command(&format!("element/{id}/click"), json!({})).map(drop)
    }

    pub(super) fn press(&self, keys: &str) -> Result {
        let actions: Vec<Value> =
            keys.chars().flat_map(|key| ["keyDown", "keyUp"].map(|action| json!({ "type": action, "value": key }))).collect();
        self.command("actions", json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": actions }] })).map(drop)
    }

    pub(super) fn set_width(&self, width: u32) -> Result {
        let screen = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.command("goog/cdp/execute", json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": screen })).map(drop)
    }

    /// Fails if there was an error or a warning since the last call.
    pub(super) fn check_console(&self) -> Result {
        let messages = self.command("se/log", json!({ "type": "browser" }))?;
        ensure!(messages == json!([]), "the console shows {messages}");
        Ok(())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = curl(&["--request", "DELETE", &self.session]);
    }
}
