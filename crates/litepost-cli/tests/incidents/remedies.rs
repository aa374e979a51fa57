//! Incidents that a suggested command ends. Each command is pasted into a shell, beside a running relay.

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::http::{HttpServer, Reply};

use super::Site;
use super::tenant::{KEY, Tenant};

pub(crate) struct Remedy {
    /// Keys of `shop.copy`.
    keys: &'static str,
    /// Runs for each tenant once its row 1 is delivered, before the relay starts.
    cause: fn(&Tenant<'_>),
    /// What `status` must print.
    words: &'static str,
    /// The command that suggests the remedy, unless `status` does.
    adviser: Option<&'static [&'static str]>,
    /// How the suggested command begins.
    pub(crate) command: &'static str,
    /// The tenant's rows in the end. Row 9 is written after the remedy.
    rows: &'static [i64],
    pub(crate) needs_file: bool,
}

const PAUSED: Remedy = Remedy {
    keys: "",
    cause: |tenant| tenant.pause(&[]),
    words: "is paused by",
    adviser: None,
    command: "resume",
    rows: &[1, 2, 9],
    needs_file: false,
};

const HELD: Remedy = Remedy {
    keys: "on_dead = 'hold'\nmax_attempts = 1",
    cause: |tenant| {
        tenant.insert_rejected(2);
        tenant.insert(3);
    },
    words: "1 key is held behind a dead letter",
    rows: &[1, 3, 9],
    ..PAUSED
};

const COPIED: Remedy = Remedy {
    cause: |tenant| {
        tenant.insert(2);
        tenant.replace_with_copy();
    },
    words: "is a copy of another outbox",
    command: "adopt",
    needs_file: true,
    ..PAUSED
};

const LOST: Remedy = Remedy {
    cause: |tenant| {
        tenant.site.in_target("DELETE FROM t; DELETE FROM litepost_ledger");
        tenant.insert(2);
    },
    words: "has lost data",
    command: "rewind shop.copy --lost",
    ..PAUSED
};

pub(crate) const REMEDIES: [Remedy; 13] = [
    PAUSED,
    Remedy { cause: |tenant| tenant.pause(&["--key", KEY]), words: "$HOME is paused by", ..PAUSED },
    HELD,
    Remedy { command: "dead replay", rows: &[1, 2, 3, 9], ..HELD },
    Remedy {
        keys: "ordering = 'strict'\ninject_outbox_seq = false\nretry = { first = '300d', cap = '300d' }",
        words: "is stuck at row 2",
        command: "skip",
        needs_file: true,
        ..HELD
    },
    COPIED,
    Remedy { command: "fast-forward", rows: &[1, 9], ..COPIED },
    Remedy { cause: |tenant| tenant.restore_after_delivering(2), words: "has stopped", ..COPIED },
    LOST,
    Remedy { command: "skip shop.copy --lost", rows: &[2, 9], ..LOST },
    Remedy {
        cause: |tenant| {
            tenant.insert(2);
            tenant.insert(3);
            tenant.delete_event(2);
        },
        words: "event 2 is missing from the log",
        adviser: Some(&["check", "--connect"]),
        command: "skip shop.copy --hole",
        rows: &[1, 3, 9],
        ..COPIED
    },
    Remedy {
        keys: "[app.shop.sink.hook]\ntype = 'http'\ntopics = ['calls']\n\
               connection = { url = 'THROTTLED_URL', allow_private_addresses = true }",
        cause: |tenant| tenant.good(&["enqueue", "--topic", "calls", "--payload", "{}"]),
        words: "waits until",
        command: "retry shop.hook",
        rows: &[1, 9],
        ..PAUSED
    },
    Remedy { cause: |tenant| tenant.pause(&["--topic", tenant.table]), words: "topic t is paused by", ..PAUSED },
];

impl Remedy {
    /// Gives the incident to the tenant and to its neighbour, and ends it for the tenant alone.
    pub(crate) fn check(&self, tenant: &Tenant<'_>, neighbour: Option<&Tenant<'_>>) {
        let site = tenant.site;
        let tenants: Vec<_> = [tenant].into_iter().chain(neighbour).collect();
        assert!(tenant.file.is_some() || !self.needs_file);
        let webhook = self.provoke(&tenants);

        let mut relay = site.relay();
        for affected in &tenants {
            relay.until(self.words, |_| affected.output(&["status"]).contains(self.words));
        }
        site.in_target("DELETE FROM rejected");
        let neighbour_before = neighbour.map(Tenant::state);

        let status = site.output(&["status"]);
        assert!(status.contains(self.words), "{status}");
        let advice = self.adviser.map_or(status, |adviser| site.output(adviser));
        let command = suggested(&advice, self.command);
        // The other reports cost time, so only one command for a pause, a copy and a stop is looked for there.
        if neighbour.is_some() && (self.words == PAUSED.words || [COPIED.command, LOST.command].contains(&self.command))
        {
            assert_always_restricted(site, &mut relay, command);
        }
        paste(site.project, command);

        tenant.insert(9);
        relay.until(&format!("delivery continues after {command}"), |_| tenant.rows().contains(&9));
        assert_eq!(tenant.rows(), self.rows, "{command}");
        relay.until("the problem has ended", |_| !tenant.output(&["status"]).contains(self.words));
        if self.keys.contains("THROTTLED_URL") {
            relay.until("the webhook has the event", |_| webhook.taken().len() == 1);
        }
        assert_eq!(neighbour.map(Tenant::state), neighbour_before, "{command}");
    }

    /// Returns a webhook that asks each tenant to wait for an hour.
    fn provoke(&self, tenants: &[&Tenant<'_>]) -> HttpServer {
        let webhook = HttpServer::start();
        webhook.add_path("/hook");
        webhook.answer_next(
            tenants.iter().map(|_| Reply { headers: vec![("retry-after", "3600")], ..Reply::status(503) }),
        );

        let site = tenants[0].site;
        site.prepare(&self.keys.replace("THROTTLED_URL", &webhook.url("/hook")));
        site.in_target("PRAGMA journal_mode = WAL; CREATE TABLE rejected (n)");
        for tenant in tenants {
            tenant.insert(1);
        }
        site.good(&["run", "--until-idle"]);

        for tenant in tenants {
            (self.cause)(tenant);
        }
        webhook
    }
}

/// The first command in `output` that begins with `start`. In these tests, no space or comma follows a backtick of an argument.
pub(crate) fn suggested<'a>(output: &'a str, start: &str) -> &'a str {
    let index = output.find(&format!("`litepost {start}")).unwrap_or_else(|| panic!("no {start} in {output}"));
    let rest = &output[index + 1..];
    let length = ["` ", "`,", "`;", "`\n"].iter().filter_map(|end| rest.find(end)).min().unwrap();
    &rest[..length]
}

/// Runs `command` in a shell, where it must succeed.
pub(crate) fn paste(project: &Project, command: &str) {
    let answer = project.script(command);
    assert_eq!(answer.code, 0, "{command}: {answer:#?}");
}

/// Checks that nothing suggests `command` without its file.
fn assert_always_restricted(site: &Site<'_>, relay: &mut Relay, command: &str) {
    let (unrestricted, _) = command.split_once(" --database").unwrap_or_else(|| panic!("no file in {command}"));
    let reports = [
        site.output(&["status", "--json"]),
        site.output(&["doctor", "--watch", "100"]),
        site.output(&["drain", "shop.copy", "--timeout", "0.01"]),
        relay.get("/ready").1,
        relay.get("/api/status").1,
        relay.get("/").1,
        serde_json::json!(relay.records()).to_string(),
    ];

    for report in reports {
        for end in ["`", "</code>", " --config"] {
            assert!(!report.contains(&format!("{unrestricted}{end}")), "{unrestricted}: {report}");
        }
    }
}
