//! The handler that `init` configures: its language, and a first version of its file.
//!
//! Invariant: a file is offered only for the default function, and only if no module of that name exists.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Python has five seconds to import the client.
const IMPORT_POLL_COUNT: u32 = 250;
const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(20);

const DEFAULT_PYTHON_FUNCTION: &str = "handlers:handle";
const PYTHON_SOURCE: &str = r#"from litepost.handler import Event


def handle(event: Event) -> None:
    """Runs after the commit, at least once per event. If it raises, the event is retried."""
    print("handling", event.topic, event.key)
    # A failure to connect uses up no attempts. Report an API's own outage like this:
    #     from litepost.handler import Unavailable
    #     if response.status_code == 503:
    #         raise Unavailable("the API is down")
"#;

const DEFAULT_NODE_FUNCTION: &str = "./handlers.mjs:handle";
const NODE_SOURCE: &str = r#"/** Runs after the commit, at least once per event. If it throws, the event is retried. */
export async function handle(event) {
  console.log("handling", event.topic, event.key);
  // A failure to connect uses up no attempts. Report an API's own outage like this:
  //   import { Unavailable } from "litepost/handler";
  //   if (response.status === 503) throw new Unavailable("the API is down");
}
"#;

/// The default function: for Node.js in a directory with a `package.json`, otherwise for Python.
pub(super) fn default_function(folder: &Path) -> &'static str {
    if folder.join("package.json").is_file() { DEFAULT_NODE_FUNCTION } else { DEFAULT_PYTHON_FUNCTION }
}

/// The connection key that takes `function`. Node.js names a file, and Python a module.
pub(super) fn language_key(function: &str) -> &'static str {
    let module = function.rsplit_once(':').map_or(function, |(module, _)| module);
    let extension = module.rsplit_once('.').map(|(_, extension)| extension);
    let is_file = module.contains('/') || matches!(extension, Some("js" | "mjs" | "cjs" | "ts" | "mts" | "cts"));
    if is_file { "node" } else { "python" }
}

/// The registry of the package that `function` needs; `None` if the relay's interpreter finds the package from `folder`.
pub(super) fn needed_package_registry(folder: &Path, function: &str) -> Option<&'static str> {
    if language_key(function) == "python" {
        return (!python_has_client(folder)).then_some("Python");
    }

    let folder = litepost::location::real(folder);
    let is_installed = folder.ancestors().any(|parent| parent.join("node_modules/litepost/package.json").is_file());
    (!is_installed).then_some("npm")
}

/// Whether the Python that the relay would start in `folder` can import the client.
fn python_has_client(folder: &Path) -> bool {
    let mut python = Command::new(litepost_relay::sinks::find_python());
    python.args(["-B", "-c", "import litepost.handler"]).current_dir(folder);
    let Ok(mut python) = python.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() else {
        return false;
    };

    for _ in 0..IMPORT_POLL_COUNT {
        if let Ok(Some(status)) = python.try_wait() {
            return status.success();
        }
        std::thread::sleep(IMPORT_POLL_INTERVAL);
    }

    let _ = python.kill().and_then(|()| python.wait());
    false
}

/// The name and contents of the file to write for `function`. `None` unless it is a default function whose module does
/// not exist yet.
pub(super) fn starter_file(folder: &Path, function: &str) -> Option<(&'static str, String)> {
    let (file_name, source) = match function {
        DEFAULT_PYTHON_FUNCTION if !folder.join("handlers").exists() => ("handlers.py", PYTHON_SOURCE),
        DEFAULT_NODE_FUNCTION => ("handlers.mjs", NODE_SOURCE),
        _ => return None,
    };
    (!folder.join(file_name).exists()).then(|| (file_name, source.to_owned()))
}
