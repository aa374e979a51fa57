//! `litepost init`: what it writes passes `check`.

use crate::support::{Answer, Place};

/// The schema of the compose specification, as docker-compose 1.29.2 ships it (Apache-2.0).
const COMPOSE: &str = include_str!("compose_spec.json");

#[track_caller]
fn is_a_compose_file(text: &str) {
    let file: serde_json::Value = serde_yaml_ng::from_str(text).unwrap();
    let mut schema: serde_json::Value = serde_json::from_str(COMPOSE).unwrap();
    // An address that nothing is fetched from; the draft is named below.
    schema.as_object_mut().unwrap().remove("$schema");
    let validator = jsonschema::options().with_draft(jsonschema::Draft::Draft201909).build(&schema).unwrap();
    let faults: Vec<String> = validator.iter_errors(&file).map(|e| format!("{}: {e}", e.instance_path())).collect();
    assert!(faults.is_empty(), "{text}: {faults:#?}");
    // The schema sees mistakes; otherwise it would prove nothing.
    let broken: serde_json::Value = serde_yaml_ng::from_str(&text.replace("restart:", "restrat:")).unwrap();
    assert!(!validator.is_valid(&broken));
    let service = &file["services"]["litepost"];
    assert_eq!(service["command"], serde_json::json!(["run", "--config", "/data/litepost.toml"]));
    assert_eq!(service["volumes"], serde_json::json!([".:/data"]));
    assert_eq!((&service["read_only"], &service["cap_drop"]), (&true.into(), &serde_json::json!(["ALL"])));
}

#[test]
fn a_compose_file_with_any_name_of_an_app_is_one() {
    for app in ["shop", "käse-1", "no", "a_b"] {
        let place = Place::new();
        place.good(&["init", "--app", app, "--compose"]);
        place.good(&["check"]);
        is_a_compose_file(&std::fs::read_to_string(place.path("compose.yaml")).unwrap());
    }
}

#[test]
fn the_first_handler_receives_an_event_and_is_never_overwritten() {
    let place = Place::new();
    assert!(place.good(&["init", "--database", "shop.db", "--sink", "handler"]).contains("wrote ./handlers.py"));
    place.good(&["migrate"]);
    place.good(&["enqueue", "--topic", "orders", "--key", "501", "--payload", "{}"]);
    let mut relay = place.command(&["run", "--until-idle"]);
    relay.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src"));
    let answer = Answer::of(relay.env("LITEPOST_PYTHON", crate::sqloutbox::python("0.6")).output().unwrap());
    assert!(answer.says("handling orders 501") && answer.says("shop.handler: 1 delivered"), "{answer:#?}");

    place.write("handlers.py", "mine");
    place.good(&["init", "--sink", "handler", "--force"]);
    assert_eq!(std::fs::read_to_string(place.path("handlers.py")).unwrap(), "mine");
}

#[test]
fn a_handlers_language_follows_from_its_name_or_the_project() {
    for (existing, to, line, starter) in [
        ("package.json", None, "node = \"./handlers.mjs:handle\"", Some("handlers.mjs")),
        ("handlers/__init__.py", None, "python = \"handlers:handle\"", None),
        ("package.json", Some("--to=shop.mail:send"), "python = \"shop.mail:send\"", None),
        ("setup.py", Some("--to=./mail.ts:send"), "node = \"./mail.ts:send\"", None),
    ] {
        let place = Place::new();
        place.write(existing, "");
        let arguments: Vec<&str> = ["init", "--sink", "handler", "--systemd"].into_iter().chain(to).collect();
        place.good(&arguments);
        let read = |name| std::fs::read_to_string(place.path(name)).unwrap();
        assert!(read("litepost.toml").contains(line), "{line}");
        assert!(read("litepost.service").contains("MemoryDenyWriteExecute=no"));
        assert_eq!(["handlers.py", "handlers.mjs"].into_iter().find(|name| place.path(name).exists()), starter);
    }
    assert!(Place::new().bad(1, &["init", "--sink", "handler", "--compose"]).contains("no interpreter"));
}

#[test]
fn the_npm_package_is_requested_only_if_it_is_missing() {
    let place = Place::new();
    let asks = |folder| place.good(&["init", folder, "--sink=handler", "--to=./a.js:send", "--force"]).contains("npm");
    assert!(asks("."));

    place.write("node_modules/litepost/package.json", "{}");
    assert_eq!([".", "packages/shop"].map(asks), [false, false]);
}

#[test]
fn the_python_package_is_requested_only_if_it_is_missing() {
    let place = Place::new();
    // A checkout beside the application is no package.
    place.write("litepost/README.md", "");
    place.write("bare", "#!/bin/sh\nexec python3 -S \"$@\"\n");
    std::fs::set_permissions(place.path("bare"), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let asks = |python: &str, search_path: &str| {
        let mut init = place.command(&["init", "--sink=handler", "--force"]);
        init.env("LITEPOST_PYTHON", place.path(python)).env("PYTHONPATH", search_path);
        let answer = Answer::of(init.output().unwrap());
        assert_eq!(answer.code, 0, "{answer:#?}");
        answer.says("needs litepost's Python package")
    };

    let client = concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src");
    assert_eq!([asks("bare", client), asks("bare", ""), asks("absent", client)], [false, true, true]);
}

#[test]
fn the_next_steps_name_the_configuration_only_if_it_is_elsewhere() {
    let place = Place::new();
    let here = place.folder().display().to_string();
    for (folder, flag) in [(".", ""), (&here, ""), ("relay", " --config relay/litepost.toml")] {
        let output = place.good(&["init", folder, "--force"]);
        assert!(output.ends_with(&format!("\n  litepost migrate{flag}\n  litepost run{flag}\n")), "{output}");
    }
}

#[test]
fn the_comments_beside_settings_start_in_one_column() {
    for flags in
        [&["--sink=handler"][..], &["--database=data/a long name.db", "--topic=bestätigte-rechnungen", "--topic=b"]]
    {
        let place = Place::new();
        place.good(&[&["init"], flags].concat());
        let text = std::fs::read_to_string(place.path("litepost.toml")).unwrap();

        let columns: Vec<usize> =
            text.lines().filter_map(|line| Some(line.split_once("  # ")?.0.chars().count())).collect();
        assert_eq!(columns, [columns[0]; 6], "{text}");
        assert!(!text.contains("SQL") && !text.contains("\"key\""), "{text}");
    }
}

#[test]
fn the_next_step_after_compose_is_compose() {
    for (folder, command) in [(".", "docker compose up"), ("my relay", "docker compose -f 'my relay/compose.yaml' up")]
    {
        let output = Place::new().good(&["init", folder, "--compose"]);
        assert!(output.ends_with(&format!("  {command}\n")) && !output.contains("litepost run"), "{output}");
    }
}

#[test]
fn nothing_is_overwritten_without_force() {
    let place = Place::new();
    place.write("litepost.toml", "mine");
    assert_eq!(
        place.bad(1, &["init", "--systemd"]),
        "error: ./litepost.toml already exists\n  hint: nothing was written; --force overwrites it\n"
    );
    assert_eq!(std::fs::read_to_string(place.path("litepost.toml")).unwrap(), "mine");
    assert!(!place.path("litepost.service").exists());
    place.good(&["init", "--force"]);
    assert!(std::fs::read_to_string(place.path("litepost.toml")).unwrap().contains("[app.app]"));
}

#[cfg(unix)]
#[test]
fn only_its_owner_can_read_a_configuration_with_a_url() {
    use std::os::unix::fs::MetadataExt as _;
    let place = Place::new();
    for flags in [&["--database", "postgres://shop:secret@127.0.0.1/shop"][..], &["--sink", "http"]] {
        place.good(&[&["init", "--force"], flags].concat());
        assert_eq!(place.path("litepost.toml").metadata().unwrap().mode() & 0o777, 0o600, "{flags:?}");
        // The next run overwrites a file with the usual mode.
        std::fs::remove_file(place.path("litepost.toml")).unwrap();
        place.good(&["init"]);
    }
}

#[test]
fn the_unit_starts_the_program_that_wrote_it_although_a_tenant_file_is_damaged() {
    let place = Place::new();
    let program = place.path(".venv/bin/litepost");
    std::fs::create_dir_all(program.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_litepost"), &program).unwrap();
    let mut init = std::process::Command::new("litepost");
    init.args(["init", "--database", "shop.db", "--sink", "file", "--systemd"]).current_dir(place.folder());
    assert!(init.env("PATH", program.parent().unwrap()).output().unwrap().status.success());
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("litepost.toml", config.replace("shop.db", "tenants/*.db"));
    place.write("tenants/bad.db", "not a database, and long enough to have a header".repeat(50));
    place.good(&["migrate", "--database", "tenants/good.db"]);
    place.good(&["enqueue", "--database", "tenants/good.db", "--topic", "t", "--payload", "1"]);

    let unit = std::fs::read_to_string(place.path("litepost.service")).unwrap();
    let starts: Vec<&str> = unit.lines().filter(|line| line.starts_with("ExecStart")).collect();
    let config = place.path("litepost.toml");
    assert_eq!(starts, [format!("ExecStart={} run --config {}", program.display(), config.display())]);
    let _relay = crate::daemon::Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
    litepost_testkit::until("the good tenant is served", || {
        std::fs::read_to_string(place.path("events.jsonl")).is_ok_and(|text| !text.is_empty())
    });
}

mod system {
    use super::*;

    #[test]
    fn every_answer_passes_check() {
        for arguments in [
            vec![],
            vec!["--database", "my shop's.db", "--sink", "http", "--to", "https://example.com/a?b=\"c\""],
            vec!["--db-dir", "data", "--app", "shop", "--sink", "stdout", "--topic", "orders", "--topic", "pay*"],
            vec!["--systemd", "--compose"],
        ] {
            let place = Place::new();
            let mut all = vec!["init"];
            all.extend(&arguments);
            let out = place.good(&all);
            assert!(out.contains("wrote ./litepost.toml"), "{out}");
            place.good(&["check"]);
            place.good(&["migrate"]);
            assert_eq!(place.litepost(&["check", "--strict"]).code, 0, "{arguments:?}");
            if arguments.contains(&"--systemd") {
                let unit = std::fs::read_to_string(place.path("litepost.service")).unwrap();
                assert!(
                    unit.contains("ProtectSystem=strict")
                        && unit.contains(&format!("WorkingDirectory={}", place.folder().display()))
                );
                // systemd's own opinion; the manual page need not be installed.
                let mut systemd = std::process::Command::new("systemd-analyze");
                systemd.args(["--man=no", "verify"]).arg(place.path("litepost.service"));
                let verified = systemd.output().unwrap();
                assert!(verified.status.success() && verified.stderr.is_empty(), "{verified:?}");
                is_a_compose_file(&std::fs::read_to_string(place.path("compose.yaml")).unwrap());
            }
        }
    }

    /// What a unit may write to is said in it: the database may stand elsewhere, and any path may have a space.
    #[test]
    fn a_unit_for_files_elsewhere_names_their_folders() {
        let place = Place::new();
        let (shop, events) = (place.path("srv/my shop.db"), place.path("out/events.jsonl"));
        let (shop, events) = (shop.to_str().unwrap(), events.to_str().unwrap());
        place.good(&["init", "etc dir", "--database", shop, "--sink", "file", "--to", events, "--systemd"]);
        let unit = std::fs::read_to_string(place.path("etc dir/litepost.service")).unwrap();
        let folder = place.folder().display();
        assert!(unit.contains(&format!("ReadWritePaths=\"{folder}/etc dir\" {folder}/srv {folder}/out\n")), "{unit}");
        assert!(unit.contains(&format!("litepost run --config \"{folder}/etc dir/litepost.toml\"\n")), "{unit}");
        assert!(unit.contains(&format!("WorkingDirectory={folder}/etc dir\n")), "{unit}");
        let mut systemd = std::process::Command::new("systemd-analyze");
        let verified =
            systemd.args(["--man=no", "verify"]).arg(place.path("etc dir/litepost.service")).output().unwrap();
        assert!(verified.status.success() && verified.stderr.is_empty(), "{verified:?}");
    }
}
