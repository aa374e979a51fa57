//! Edits of the configuration that must repeat nothing: renamed and split sinks, their rollbacks, and new releases.

use std::fmt::Write as _;

use litepost_testkit::cli::{Project, Relay};

/// Appends the position of each event to a file. Unlike the type `file`, several sinks can share one.
const SINK: &str = r"
import json, sys
sys.stdin.readline()
print(json.dumps({'ready': {'protocol': 1}}), flush=True)
for batch in map(json.loads, sys.stdin):
    with open(sys.argv[1], 'a') as file:
        file.write(''.join(str(event['seq']) + '\n' for event in batch['events']))
    print(json.dumps({'batch': batch['batch'], 'outcomes': [{'ok': True} for _ in batch['events']]}), flush=True)
";

/// Each sink is `name:file:topic,topic`.
pub(crate) fn config(sinks: &str) -> String {
    let mut text = "[app.shop]\ndatabase = 'shop.db'\nretain = '1d'\n".to_owned();
    for sink in sinks.split(' ') {
        let [name, file, topics] = sink.split(':').collect::<Vec<_>>().try_into().unwrap();
        let topics: Vec<&str> = topics.split(',').collect();
        let command = format!("connection.command = ['python3', 'sink.py', '{file}']");
        writeln!(text, "[app.shop.sink.{name}]\ntype = 'exec'\ntopics = {topics:?}\n{command}").unwrap();
    }
    text
}

pub(crate) fn project_with_sinks(sinks: &str) -> Project {
    let project = Project::with_config(&config(sinks));
    project.write("sink.py", SINK);
    project.good(&["migrate"]);
    project
}

pub(crate) fn write(project: &Project, topics: &[&str]) {
    let outbox = project.database("shop.db");
    for topic in topics {
        outbox.execute("INSERT INTO litepost_outbox (topic, payload) VALUES (?, '{}')", [topic]).unwrap();
    }
}

/// The positions in a file, sorted.
pub(crate) fn received(project: &Project, file: &str) -> Vec<i64> {
    let text = project.read(file);
    let mut found: Vec<i64> = text.lines().filter_map(|line| line.parse().ok()).collect();
    found.sort_unstable();
    found
}

fn run(project: &Project, sinks: &str) {
    project.configure(&config(sinks));
    project.good(&["run", "--until-idle"]);
}

fn has_lanes(project: &Project, name: &str) -> bool {
    project.column::<i64>("shop.db", &format!("SELECT count(*) FROM litepost_cursor WHERE destination = 'shop.{name}'"))
        != [0]
}

#[test]
fn a_renamed_sink_keeps_its_scheduled_events_and_dead_letters() {
    let project = project_with_sinks("old:out:*");
    run(&project, "old:out:*");
    write(&project, &["t"]);
    project.good(&["skip", "shop.old", "1"]);
    let later = "INSERT INTO litepost_outbox (topic, payload, deliver_after) VALUES ('t', '{}', 32503680000000)";
    project.execute("shop.db", later);
    run(&project, "old:out:*");
    run(&project, "new:out:*");
    assert!(project.good(&["rename", "shop.old", "shop.new"]).contains("already renamed"));
    let of_new = |table| format!("SELECT count(*) FROM litepost_{table} WHERE destination = 'shop.new'");
    assert_eq!(["blocked", "dead"].map(|table| project.column::<i64>("shop.db", &of_new(table))[0]), [1, 1]);
    project.good(&["dead", "replay", "--all"]);
    run(&project, "old:out:*");
    assert_eq!(received(&project, "out"), [3]);
}

#[test]
fn a_sink_that_was_last_run_by_a_release_can_be_split() {
    let project = project_with_sinks("tasks:out:t.*");
    write(&project, &["t.a", "t.b"]);
    run(&project, "tasks:out:t.*");
    let strip = "UPDATE litepost_meta SET value = json_remove(value, '$[0].receiver') WHERE name LIKE 'routes:%'";
    project.execute("shop.db", strip);
    run(&project, "tasks:out:t.a mail:out:t.b");
    assert_eq!(received(&project, "out"), [1, 2]);
}

#[test]
fn a_rename_and_a_split_wait_while_another_relay_serves_the_old_sink() {
    for sinks in ["new:out:a,b", "one:out:a two:out:b"] {
        let project = project_with_sinks("old:out:a,b");
        write(&project, &["a", "b"]);
        let mut old = project.relay();
        old.until("the old relay delivers", |_| received(&project, "out").len() == 2);
        project.write("new.toml", config(&format!("{sinks} other:other:a")) + "start = 'earliest'");
        let mut new = project.start(&["run", "-c", "new.toml", "--admin", "127.0.0.1:0"]).listening();
        new.until("the new relay delivers its other sink", |_| received(&project, "other") == [1]);
        write(&project, &["a", "b"]);
        old.until("the old relay still delivers", |_| received(&project, "out").ends_with(&[3, 4]));
        assert!(has_lanes(&project, "old") && !has_lanes(&project, "new"));
        old.terminate();
        write(&project, &["a", "b"]);
        new.until("the new relay takes over", |_| received(&project, "out").ends_with(&[5, 6]));
        assert_eq!(received(&project, "out"), [1, 2, 3, 4, 5, 6]);
    }
}

#[test]
fn a_running_relay_takes_back_a_sink_that_an_older_configuration_has_renamed() {
    let project = project_with_sinks("new:out:*");
    write(&project, &["t"]);
    let mut relay = project.relay();
    relay.until("the relay delivers", |_| received(&project, "out") == [1]);
    project.good(&["pause", "shop.new"]);
    project.write("old.toml", config("old:out:*"));
    project.litepost(&["run", "--until-idle", "-c", "old.toml"]);
    project.good(&["resume", "shop.old"]);
    write(&project, &["t"]);
    relay.until("the relay delivers again", |_| received(&project, "out") == [1, 2]);
}

#[test]
fn check_reload_and_the_log_count_the_older_events_of_another_receiver() {
    let project = project_with_sinks("old:out:a,b");
    write(&project, &["a", "a", "a", "b", "c", "c"]);
    let mut relay = project.relay();
    relay.until("the events are settled", |_| {
        project.column::<i64>("shop.db", "SELECT acked FROM litepost_cursor") == [6]
    });
    project.configure(&(config("old:out:b,c new:elsewhere:a") + "start = 'earliest'"));
    let (checked, reloaded) = (project.litepost(&["check", "--strict"]), project.litepost(&["reload"]));
    assert_eq!((checked.code, reloaded.code), (0, 0), "{checked:#?} {reloaded:#?}");
    let have_arrived = || received(&project, "elsewhere") == [1, 2, 3] && received(&project, "out").len() == 6;
    relay.until("they arrive", |_| have_arrived());
    for text in [checked.stderr, reloaded.stderr, relay.log()] {
        assert!(text.contains("receive 3 older events") && text.contains("shop.old will receive 2 older"), "{text}");
    }
    assert!(!project.litepost(&["check"]).says("older"));
}

#[test]
fn a_pending_replay_delays_a_new_topic_only_where_dead_letters_hold() {
    for (on_dead, code, expected) in [("continue", 0, &[2, 3][..]), ("hold", 1, &[])] {
        let configure = |topics: &str| config(&format!("s:out:{topics}")) + &format!("on_dead = '{on_dead}'\n");
        let project = project_with_sinks("s:out:a");
        project.configure(&configure("a"));
        project.good(&["run", "--until-idle"]);
        for topic in ["a", "b"] {
            project.good(&["enqueue", "--topic", topic, "--key", "k", "--payload", "1"]);
        }
        project.good(&["skip", "shop.s", "1"]);
        project.good(&["run", "--until-idle"]);
        project.good(&["dead", "replay", "--all"]);
        project.configure(&configure("a,b"));
        assert_eq!((project.litepost(&["run", "--until-idle"]).code, &*received(&project, "out")), (code, expected));
    }
}

#[test]
fn a_reload_follows_a_moved_link_unless_the_new_release_is_invalid() {
    for has_pwd in [true, false] {
        let project = project_with_sinks("s:out:*");
        let valid = config("s:out:*").replace("shop.db", "../../shop.db");
        let (current, mut run) = (project.path("current"), project.command(&["run", "--admin", "127.0.0.1:0"]));
        let deploy = |release: &str, config: &str| {
            project.write(&format!("releases/{release}/litepost.toml"), config);
            project.write(&format!("releases/{release}/sink.py"), SINK);
            let _ = std::fs::remove_file(&current);
            std::os::unix::fs::symlink(format!("releases/{release}"), &current).unwrap();
        };
        deploy("1", &valid);
        run.current_dir(&current).envs(has_pwd.then_some(("PWD", &current)));
        let mut relay = Relay::spawn(run).listening();
        for (seq, (release, config, code, serving)) in (1..).zip([("2", "[app", 1, "1"), ("3", &valid, 0, "3")]) {
            deploy(release, config);
            assert_eq!(project.litepost(&["reload"]).code, code, "{}", relay.log());
            write(&project, &["t"]);
            relay.until("that release delivers", |_| received(&project, &format!("releases/{serving}/out")) == [seq]);
        }
    }
}

mod receivers {
    use litepost_relay::config::{Config, LoadPurpose};

    fn receiver(sink: &str, variable: &str) -> Option<String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("litepost.toml");
        std::fs::write(folder.path().join(".env"), format!("HOOK_PATH={variable}\n")).unwrap();
        std::fs::write(&path, format!("[app.a]\ndatabase = 'a.db'\n[app.a.sink.s]\n{sink}\n")).unwrap();
        Config::load(&path, LoadPurpose::Deliver).unwrap().apps[0].destinations[0].settings.receiver.clone()
    }

    #[test]
    fn the_stored_hash_never_changes() {
        let hash = receiver("type = 'file'\nconnection.path = 'events.jsonl'", "");
        assert_eq!(hash.as_deref(), Some("ca5dcef629664bee5845ead4c8d80ff1"));
    }

    #[test]
    fn only_the_type_the_start_and_the_address_as_written_count() {
        let hook = |url: &str, more: &str| format!("type = 'http'\nconnection.url = 'https://{url}'\n{more}");
        let plain = receiver(&hook("example.com/a", ""), "");
        for same in [
            hook("ann:secret@example.com/a", ""),
            hook("example.com/a?api_key=1&Token=2", ""),
            hook("example.com/a", "topics = ['t']\nlanes = 2\nconnection.headers = { Authorization = 'x' }"),
        ] {
            assert_eq!(receiver(&same, ""), plain, "{same}");
        }
        for other in [
            hook("example.com/b", ""),
            hook("example.com/x@example.com/a", ""),
            hook("example.com/a?queue=1", ""),
            hook("example.com/a", "start = 'now'"),
            hook("example.com/a", "start = 'earliest'"),
        ] {
            assert_ne!(receiver(&other, ""), plain, "{other}");
        }
        let indirect = hook("example.com/${HOOK_PATH}", "");
        assert_eq!(receiver(&indirect, "a"), receiver(&indirect, "b"));
        assert_ne!(receiver(&indirect, "a"), plain);
    }
}

mod system {
    use super::*;

    #[test]
    fn renames_splits_and_rollbacks_repeat_nothing_in_an_open_or_a_closed_file() {
        let edits = [
            "jobs:out:t.*",
            "tasks:out:t.*",
            "tasks:out:t.a mail:out:t.b",
            "tasks:out:t.*",
            "one:out:t.a two:out:t.b",
            "three:out:t.a two:out:t.b",
            "tasks:out:t.*",
        ];
        for variables in [&[][..], &[("LITEPOST_CLOSE_IDLE", "1")]] {
            let project = project_with_sinks("tasks:out:t.*");
            write(&project, &["t.a", "t.b"]);
            let mut relay = project.relay_with(variables);
            relay.until("the first events arrive", |_| received(&project, "out").len() == 2);
            for (round, sinks) in (2..).zip(edits) {
                project.configure(&config(sinks));
                let (checked, reloaded) = (project.litepost(&["check"]), project.litepost(&["reload"]));
                assert!(
                    reloaded.code == 0 && !reloaded.says("older") && !checked.says("older"),
                    "{checked:#?} {reloaded:#?}"
                );
                write(&project, &["t.a", "t.b"]);
                relay.until("the new events arrive", |_| {
                    received(&project, "out").ends_with(&[round * 2 - 1, round * 2])
                });
                assert_eq!(received(&project, "out"), (1..=round * 2).collect::<Vec<_>>(), "{sinks}");
            }
            assert!(!has_lanes(&project, "jobs") && !has_lanes(&project, "one"));
        }
    }
}
