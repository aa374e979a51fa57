//! `litepost run --watch`: an edit takes effect without a command.

use litepost_testkit::cli::{Project, Relay};

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.mail]\ntype = 'handler'\n\
    connection = { python = 'mail:send', cwd = 'app' }\n";
const HANDLER: &str = "from texts.mail import WORD\n\
    def send(event):\n    with open('../sent', 'a') as file:\n        file.write(WORD)\n";

#[test]
fn watch_is_refused_with_until_idle_and_allowed_with_an_application() {
    let project = Project::with_config("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\ntype = 'blackhole'\n");
    project.good(&["migrate", "--database", "shop.db"]);
    assert!(project.bad(1, &["run", "--watch", "--until-idle"]).contains("--watch cannot be used with --until-idle"));
    let log = project.bad(0, &["run", "--watch", "--", "true"]);
    assert!(!log.contains("--until-idle"), "{log}");
}

mod system {
    use super::*;

    #[test]
    fn edits_of_code_and_configuration_are_loaded_and_mistakes_change_nothing() {
        let project = Project::with_config(CONFIG);
        project.write("app/mail.py", HANDLER);
        let module = project.write("app/texts/mail.py", "WORD = 'a'");
        project.good(&["migrate", "--database", "shop.db"]);
        let client = litepost_testkit::release::path("clients/python/src");
        let mut command = project.command(&["run", "--watch", "--admin", "127.0.0.1:0"]);
        command.env("PYTHONPATH", client);
        let mut relay = Relay::spawn(command).listening();
        let send = |relay: &mut Relay, expected: &str| {
            project.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "{}"]);
            relay.until("the handler has run", |_| project.read("sent").len() == expected.len());
            assert_eq!(project.read("sent"), expected);
        };
        send(&mut relay, "a");

        // The same size and second, which Python's bytecode cache takes for the same file.
        let written = module.metadata().unwrap().modified().unwrap();
        project.write("edit", "WORD = 'b'");
        let edit = std::fs::File::options().write(true).open(project.path("edit")).unwrap();
        edit.set_modified(written + std::time::Duration::from_micros(1)).unwrap();
        std::fs::rename(project.path("edit"), &module).unwrap();
        relay.until_logged("configuration reloaded");
        send(&mut relay, "ab");

        project.configure("[app.shop");
        relay.until_logged("the configuration is invalid");
        send(&mut relay, "abb");
        project.configure(&format!("{CONFIG}[app.shop.sink.log]\ntype = 'file'\nconnection.path = 'app/log'\n"));
        send(&mut relay, "abbb");
        relay.until("the new destination delivers", |_| !project.read("app/log").is_empty());
    }
}
