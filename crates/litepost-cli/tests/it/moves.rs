//! Topics that move under the default `start`, sinks that a rollback has removed, and staging copies.

use litepost_testkit::cli::Project;

use crate::edits::{config, project_with_sinks, received, write};

const RETAINED: &str = "retain = '1d'";

/// `app` replaces the app's `retain`.
fn configure(project: &Project, app: &str, sinks: &str) {
    project.configure(&config(sinks).replace("retain = '1d'", app));
}

fn run(project: &Project, app: &str, sinks: &str) {
    configure(project, app, sinks);
    project.litepost(&["run", "--until-idle"]);
}

#[test]
fn a_successor_gets_what_any_giver_has_pending_and_a_sink_beside_it_gets_everything() {
    let (project, before) = (project_with_sinks("audit:audit:a"), "audit:audit:a one:one:a,b two:two:a,b");
    write(&project, &["a", "a"]);
    run(&project, RETAINED, before);
    project.good(&["pause", "shop.two"]);
    write(&project, &["a"]);
    run(&project, RETAINED, before);
    let after = "audit:audit:a one:one:b two:two:b heir:heir:a";
    write(&project, &["a"]);
    run(&project, RETAINED, after);
    assert_eq!([received(&project, "one"), received(&project, "heir")], [&[1, 2, 3][..], &[3, 4]]);

    run(&project, RETAINED, &format!("{after} beside:beside:a"));
    assert_eq!([received(&project, "audit"), received(&project, "beside")], [[1, 2, 3, 4]; 2]);
    project.good(&["verify"]);
}

#[test]
fn a_sink_beside_a_successor_gets_everything_whenever_events_came_during_a_rollback() {
    let (before, after) = ("old:old:a,b", "old:old:b new:new:a");
    for steps_with_events in 1..16_u32 {
        let project = project_with_sinks(before);
        for (step, sinks) in [before, after, before, after].into_iter().enumerate() {
            write(&project, &["a"][..usize::from(steps_with_events >> step & 1 == 1)]);
            run(&project, RETAINED, sinks);
        }
        run(&project, RETAINED, &format!("{after} beside:beside:a"));
        let count = |sink| received(&project, sink).len();
        let all = steps_with_events.count_ones() as usize;
        assert_eq!([count("old") + count("new"), count("beside")], [all; 2], "{steps_with_events:04b}");
    }
}

#[test]
fn a_topic_can_move_in_two_edits() {
    let project = project_with_sinks("old:old:a,b");
    write(&project, &["a", "a"]);
    run(&project, RETAINED, "audit:audit:a old:old:a,b");
    run(&project, RETAINED, "audit:audit:a old:old:b");
    write(&project, &["a"]);
    run(&project, RETAINED, "audit:audit:a old:old:b new:new:a");
    assert_eq!(received(&project, "new"), [3]);
}

#[test]
fn check_advises_continue_only_for_a_sink_that_takes_a_topic_over() {
    let project = project_with_sinks("old:old:a,b");
    project.execute("shop.db", "PRAGMA journal_mode = WAL");
    write(&project, &["a", "b"]);
    run(&project, "retain = '1d'", "old:old:a,b");
    for (sinks, start, is_advised) in [
        ("old:old:b new:new:a", "", false),
        ("old:old:b new:new:a", "start = 'now'", true),
        ("old:old:b new:new:a", "start = 'earliest'", false),
        ("old:old:b new:new:a", "start = 'continue'", false),
        ("old:old:b new:old:a", "", false),
        ("old:old:a,b new:new:a", "", false),
    ] {
        project.configure(&(config(sinks) + start));
        let answer = project.litepost(&["check", "--strict"]);
        assert_eq!((answer.code, answer.says("remove start = \"now\"")), (0, is_advised), "{answer:?}");
    }
}

#[test]
fn a_removed_sink_holds_the_log_only_from_its_own_first_event() {
    for (topics, cursor) in [("sms", 3), ("sms*", 1)] {
        let (project, all) = (project_with_sinks("mail:mail:mail"), format!("mail:mail:mail sms:sms:{topics}"));
        let number = |sql| project.column::<i64>("shop.db", sql)[0];
        write(&project, &["sms"]);
        run(&project, "", &all);
        write(&project, &["mail", "mail", "sms", "mail"]);
        configure(&project, "", "mail:mail:mail");
        let mut relay = project.relay();
        relay.until_logged("shop.sms is not in the configuration");
        assert_eq!(number("SELECT acked FROM litepost_cursor WHERE destination = 'shop.sms'"), cursor);
        relay.until("passed events are pruned", |_| number("SELECT min(seq) FROM litepost_outbox") > cursor);
        assert_eq!(relay.get("/ready").0, 200);
        drop(relay);

        run(&project, "", &all);
        assert_eq!(received(&project, "sms"), [1, 4]);
        project.good(&["verify"]);
    }
}

#[test]
fn no_sink_of_a_staging_copy_gains_an_event_of_the_original() {
    let (production, staging) = (project_with_sinks("mail:mail:a"), project_with_sinks("mail:mail:a"));
    write(&production, &["a", "b", "c"]);
    run(&production, "retain = '1d'", "mail:mail:a slow:slow:c");
    production.good(&["pause", "shop.slow"]);
    write(&production, &["a", "b", "c"]);
    std::fs::remove_file(staging.path("shop.db")).unwrap();
    production.good(&["backup", "--database", "shop.db", staging.path("shop.db").to_str().unwrap()]);

    let app = "retain = '1d'\non_copy = 'new'";
    run(&staging, app, "mail:mail:a slow:slow:c first:first:*");
    write(&staging, &["a", "b"]);
    let sinks = "mail:mail:a,b slow:slow:a,c first:first:* later:later:*";
    run(&staging, app, sinks);
    staging.good(&["resume", "shop.slow"]);
    run(&staging, app, sinks);
    assert_eq!(["mail", "first", "later"].map(|file| received(&staging, file)), [[7, 8]; 3]);
    assert_eq!(received(&staging, "slow"), [7]);
    staging.good(&["verify"]);
}
