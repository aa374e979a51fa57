//! `litepost run --watch`: an edit takes effect without a command.

use litepost_testkit::cli::Project;
use litepost_testkit::until;

use crate::daemon::{Daemon, log_of};

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.mail]\ntype = 'handler'\n\
    connection = { python = 'mail:send', cwd = 'app' }\n";
const HANDLER: &str = "from texts.mail import WORD\n\
    def send(event):\n    with open('../sent', 'a') as file:\n        file.write(WORD)\n";

#[test]
fn watch_is_refused_with_until_idle_and_allowed_with_an_application() {
    let project = Project::new();
    project.write("litepost.toml", "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\ntype = 'blackhole'\n");
    project.good(&["migrate", "--database", "shop.db"]);
    assert!(project.bad(1, &["run", "--watch", "--until-idle"]).contains("--watch cannot be used with --until-idle"));
    let log = project.bad(0, &["run", "--watch", "--", "true"]);
    assert!(!log.contains("--until-idle"), "{log}");
}

mod system {
    use super::*;

    #[test]
    fn edits_of_code_and_configuration_are_loaded_and_mistakes_change_nothing() {
        let project = Project::new();
        project.write("litepost.toml", CONFIG);
        project.write("app/mail.py", HANDLER);
        let module = project.write("app/texts/mail.py", "WORD = 'a'");
        project.good(&["migrate", "--database", "shop.db"]);
        let client = litepost_testkit::release::path("clients/python/src");
        let variables = [("PYTHONPATH", client.to_str().unwrap())];
        let _relay = Daemon::start(&project, &["--watch", "--admin", "127.0.0.1:0"], &variables, None);
        let read = |name| std::fs::read_to_string(project.path(name)).unwrap_or_default();
        let send = |expected: &str| {
            project.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "{}"]);
            until("the handler has run", || read("sent").len() == expected.len());
            assert_eq!(read("sent"), expected);
        };
        let logged = |message: &str, times| until(message, || log_of(&project).matches(message).count() >= times);
        send("a");

        // The same size and second, which Python's bytecode cache takes for the same file.
        let written = module.metadata().unwrap().modified().unwrap();
        project.write("edit", "WORD = 'b'");
        let edit = std::fs::File::options().write(true).open(project.path("edit")).unwrap();
        edit.set_modified(written + std::time::Duration::from_micros(1)).unwrap();
        std::fs::rename(project.path("edit"), &module).unwrap();
        logged("configuration reloaded", 1);
        send("ab");

        project.write("litepost.toml", "[app.shop");
        logged("the configuration is invalid", 1);
        send("abb");
        project.write(
            "litepost.toml",
            format!("{CONFIG}[app.shop.sink.log]\ntype = 'file'\nconnection.path = 'app/log'\n"),
        );
        send("abbb");
        until("the new destination delivers", || !read("app/log").is_empty());
    }
}
