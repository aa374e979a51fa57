//! The test of Kafka that needs a broker which keeps users.
//!
//! Called by people (`cargo xtask kafka-users`): that broker takes minutes to compile, which is why the other tests have a front
//! of their own ask for passwords. Invariant: it ends with what the test said.

use anyhow::Result;

use crate::Finding;
use crate::runners::Build;
use crate::setup;
use crate::shell::{cargo, run as sh, target, tee};

/// The broker whose package for Python the other tests use, with the one storage in which it keeps users.
const BROKER: &[&str] = &["tansu", "--version", "0.6.0", "--no-default-features", "--features", "libsql"];

/// A broker that has the password proven to it.
pub fn users() -> Result<()> {
    setup::everything()?;
    let tools = target().join("tools");
    let broker = tools.join("bin/tansu");
    if !broker.is_file() {
        let place = tools.display().to_string();
        sh(cargo(&["install", "--locked", "--root", &place]).args(BROKER))?;
    }
    let mut tests = Build::Usual.cargo(&["test", "--test", "it"]);
    tests.args(["--", "brokers::kafka::a_broker_with_users", "--ignored", "--nocapture"]);
    match tee(tests.env("LITEPOST_TEST_TANSU", broker))? {
        (true, _) => Ok(()),
        (false, _) => Err(Finding("a test failed".to_owned()).into()),
    }
}
