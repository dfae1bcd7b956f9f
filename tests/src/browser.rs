//! Controls a headless Chromium, with the WebDriver protocol of `chromedriver`.

use std::{fs, path::Path};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{http, ports, power::check_root, process::Process, tools, wait::eventually};

const CHROMIUM: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];
/// Options without which the browser would contact other servers, open windows, or need a graphics card.
const OPTIONS: [&str; 7] = [
    "--headless",
    "--window-size=1280,1100",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
];
/// Name of an element's ID in the protocol.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// Folder in memory for the browser's data and pictures. On the disk, they would wait for the syncs of the nodes, and
/// delay those.
const MEMORY: &str = "/dev/shm";
/// Minimum free space in that folder, in megabytes. Containers often have less.
const MEMORY_MIN: u64 = 512;

/// Browser with one window.
#[derive(Debug)]
pub struct Browser {
    driver: Process,
    address: String,
    /// Path of the session.
    session: String,
    profile: TempDir,
}

impl Browser {
    /// Starts a browser.
    ///
    /// # Errors
    /// Returns an error if Chromium or its driver is not installed.
    ///
    /// # Panics
    /// Panics if the browser does not start.
    pub fn start() -> Result<Browser, String> {
        let chromium = CHROMIUM.into_iter().find_map(tools::installed).ok_or("Chromium is not installed")?;
        let mut driver = tools::installed("chromedriver").ok_or("chromedriver is not installed")?;
        let has_memory = free_memory() >= MEMORY_MIN;
        let profile = if has_memory { tempfile::tempdir_in(MEMORY) } else { tempfile::tempdir() }.unwrap();
        let port = ports::free();
        let driver = Process::start_guarded(driver.arg(format!("--port={port}")), &profile.path().join("driver.log"));
        let driver = driver.map_err(|error| error.to_string())?;
        let address = format!("127.0.0.1:{port}");
        let mut browser = Browser { driver, address, session: String::new(), profile };
        eventually("chromedriver is ready", || browser.send("GET", "/status", ""));
        let mut options = OPTIONS.map(str::to_owned).to_vec();
        options.push(format!("--user-data-dir={}", browser.profile.path().display()));
        if !has_memory {
            options.push("--disable-dev-shm-usage".to_owned());
        }
        if check_root().is_ok() {
            // As root, Chromium only runs without its sandbox.
            options.push("--no-sandbox".to_owned());
        }
        let chrome = json!({ "binary": chromium.get_program().to_string_lossy(), "args": options });
        let wanted = json!({ "goog:chromeOptions": chrome, "goog:loggingPrefs": { "browser": "ALL" } });
        let created = browser.post("/session", json!({ "capabilities": { "alwaysMatch": wanted } })).unwrap();
        browser.session = format!("/session/{}", created["sessionId"].as_str().unwrap());
        Ok(browser)
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        let response = http::request(&self.address, method, &format!("{}{path}", self.session), body)?;
        let mut json: Value = serde_json::from_str(&response.body).map_err(|error| error.to_string())?;
        if response.status == 200 { Ok(json["value"].take()) } else { Err(json.to_string()) }
    }

    fn post(&self, path: &str, body: Value) -> Result<Value, String> {
        self.send("POST", path, &body.to_string())
    }

    /// Opens a page.
    ///
    /// # Panics
    /// Panics if the page does not load.
    pub fn open(&self, address: &str) {
        self.post("/url", json!({ "url": address })).unwrap();
    }

    /// Reloads the page.
    ///
    /// # Panics
    /// Panics if the page does not load.
    pub fn reload(&self) {
        self.post("/refresh", json!({})).unwrap();
    }

    /// Returns the result of a script.
    ///
    /// # Panics
    /// Panics if the script fails.
    pub fn evaluate(&self, script: &str) -> Value {
        self.post("/execute/sync", json!({ "script": script, "args": [] })).unwrap()
    }

    /// Returns the value that a script passes to its first argument.
    ///
    /// # Panics
    /// Panics if the script fails.
    pub fn evaluate_async(&self, script: &str) -> Value {
        self.post("/execute/async", json!({ "script": script, "args": [] })).unwrap()
    }

    /// Executes a command of the DevTools protocol, and returns its result.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn execute(&self, command: &str, parameters: Value) -> Value {
        self.post("/goog/cdp/execute", json!({ "cmd": command, "params": parameters })).unwrap()
    }

    /// Returns the path of the first element that a CSS selector finds.
    fn element(&self, selector: &str) -> Result<String, String> {
        let found = self.post("/element", json!({ "using": "css selector", "value": selector }))?;
        found[ELEMENT].as_str().map(|id| format!("/element/{id}")).ok_or_else(|| found.to_string())
    }

    /// Waits until there is an element.
    ///
    /// # Panics
    /// Panics if there is none in time.
    pub fn wait_for(&self, selector: &str) {
        eventually(&format!("the page has {selector}"), || self.element(selector));
    }

    /// Returns an element's text as it is rendered, or an empty text if there is no such element.
    pub fn text(&self, selector: &str) -> String {
        let text = self.evaluate(&format!("return document.querySelector({selector:?})?.innerText"));
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until an element's rendered text contains `part`.
    ///
    /// # Panics
    /// Panics if it does not in time.
    #[track_caller]
    pub fn wait_for_text(&self, selector: &str, part: &str) {
        eventually(&format!("{selector} contains {part:?}"), || {
            let text = self.text(selector);
            if text.contains(part) { Ok(()) } else { Err(text) }
        });
    }

    /// Clicks on an element as soon as that is possible.
    ///
    /// # Panics
    /// Panics if it is impossible until the end of the time.
    pub fn click(&self, selector: &str) {
        let click = || self.post(&format!("{}/click", self.element(selector)?), json!({}));
        eventually(&format!("a click on {selector}"), click);
    }

    /// Types a text.
    ///
    /// # Panics
    /// Panics if the element accepts no text.
    pub fn type_text(&self, selector: &str, text: &str) {
        let element = self.element(selector).unwrap();
        self.post(&format!("{element}/value"), json!({ "text": text })).unwrap();
    }

    /// Presses Enter on whichever element has the focus.
    ///
    /// # Panics
    /// Panics if the browser does not respond.
    pub fn press_enter(&self) {
        let strokes = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": "\u{e007}" }));
        self.post("/actions", json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": strokes }] })).unwrap();
    }

    /// Writes a picture of the whole page to a file (PNG).
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    pub fn screenshot(&self, file: &Path) {
        let picture = self.execute("Page.captureScreenshot", json!({ "captureBeyondViewport": true }));
        fs::write(file, decode(picture["data"].as_str().unwrap())).unwrap();
    }

    /// Returns the messages in the browser's console.
    ///
    /// # Panics
    /// Panics if the browser does not respond.
    pub fn messages(&self) -> Vec<String> {
        let log = self.post("/se/log", json!({ "type": "browser" })).unwrap();
        log.as_array().unwrap().iter().map(|entry| entry["message"].to_string()).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This ends the browser. The driver may have ended already.
        let _ = self.send("DELETE", "", "");
        self.driver.kill_and_wait();
    }
}

/// Returns the free space of [`MEMORY`] in megabytes, or 0 if there is no such folder.
fn free_memory() -> u64 {
    let table = tools::run("df", ["--block-size=1M", "--output=avail", MEMORY]).unwrap_or_default();
    table.lines().last().and_then(|free| free.trim().parse().ok()).unwrap_or(0)
}

/// Decodes base64.
fn decode(text: &str) -> Vec<u8> {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = text.bytes().filter_map(|byte| DIGITS.iter().position(|digit| *digit == byte));
    let (mut bytes, mut bits, mut len) = (Vec::new(), 0_usize, 0);
    for digit in digits {
        (bits, len) = (((bits << 6) | digit) & 0xffff, len + 6);
        if len >= 8 {
            len -= 8;
            bytes.push((bits >> len) as u8);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_decoded() {
        assert_eq!(decode("aGkhIQ=="), b"hi!!");
        assert_eq!(decode("/+8="), [0xff, 0xef]);
    }
}
