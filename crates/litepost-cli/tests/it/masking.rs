//! Short and encoded secrets that a destination repeats are neither stored nor shown.

use litepost_testkit::cli::{Answer, Project};

use crate::receiver::Receiver;

fn project_with_event(section: &str) -> Project {
    let project = Project::with_config(&format!("[app.shop]\ndatabase = 'shop.db'\nmax_attempts = 1\n{section}\n"));
    project.good(&["migrate", "--database", "shop.db"]);
    project.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "1"]);
    project
}

fn webhook(url: &str) -> Project {
    project_with_event(&format!(
        "[app.shop.sink.out]\ntype = 'webhook'\nconnection = {{ url = '{url}', allow_private_addresses = true }}"
    ))
}

/// The output of a run and of the commands that show its errors.
fn output(project: &Project) -> String {
    let commands = [&["check", "--connect"][..], &["run", "--until-idle"], &["status"], &["dead", "export"]];
    let answers = commands.map(|arguments| Answer::of(project.command(arguments).output().unwrap()));
    answers.map(|answer| answer.stdout + &answer.stderr).concat()
}

#[test]
fn a_secret_that_a_program_prints_is_masked() {
    let connection = "{ command = ['sh', '-c', 'echo denied for $KEY >&2; exit 3'], env = { KEY = '${TOKEN}' } }";
    let project = project_with_event(&format!("[app.shop.sink.out]\ntype = 'exec'\nconnection = {connection}"));
    project.write(".env", "TOKEN=Zq\n");
    let shown = output(&project);
    assert!(shown.contains("denied for ${TOKEN}") && !shown.contains("Zq"), "{shown}");
}

#[test]
fn a_secret_in_a_traceback_is_masked() {
    let connection = "{ command = ['sh', 'worker.sh'], env = { KEY = '${TOKEN}' } }";
    let project = project_with_event(&format!("[app.shop.sink.out]\ntype = 'exec'\nconnection = {connection}"));
    let worker = r#"read -r hello; echo '{"ready": {"protocol": 1}}'
        read -r batch; echo '{"batch": 1, "outcomes": [{"rejected": "no", "traceback": "login with '$KEY'"}]}'; read -r end"#;
    project.write("worker.sh", worker);
    project.write(".env", "TOKEN=Zq\n");

    assert!(!output(&project).contains("Zq"));
    let stored_errors = project.column::<String>("shop.db", "SELECT error FROM litepost_dead");
    assert_eq!(stored_errors, ["no\n\nTraceback:\nlogin with ${TOKEN}"]);
}

#[test]
fn a_rotated_secret_is_masked() {
    let server = Receiver::start(|head| (if head.contains("/old") { 401 } else { 400 }, head.to_owned()));
    let project = webhook(&format!("http://{}/${{file:token}}", server.address));
    project.write("token", "old");
    let mut relay = project.relay();
    relay.until("the old one is refused", |_| server.count("POST /old") > 0);
    project.write("next", "Zq");
    std::fs::rename(project.path("next"), project.path("token")).unwrap();
    relay.until("the event is dead", |_| project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead") == [1]);
    let shown = project.good(&["dead", "export"]) + &relay.log();
    assert!(shown.contains("POST /***") && !shown.contains("Zq"), "{shown}");
}

#[test]
fn a_malformed_database_url_is_refused_without_its_password() {
    let project = Project::new();
    for url in ["postgres//app:Zq7X@db/shop", "postgress:/app:Zq7X@db/shop", "app:Zq7X@db"] {
        project.configure(&format!("[app.shop]\ndatabase = '{url}'\n[app.shop.sink.out]\ntype = 'stdout'\n"));
        for arguments in [
            &["migrate", "--create", "--database", url][..],
            &["check"],
            &["status"],
            &["status", url],
            &["run", "-c", url],
        ] {
            let answer = project.litepost(arguments);
            assert!(answer.code != 0 && !answer.says("Zq7X"), "{answer:?}");
        }
    }
    for (kind, url) in [
        ("postgres", "postgres://app:a@Zq7X@db/shop"),
        ("postgres", "postgres:/app:Zq7X@db/shop"),
        ("postgres", "host=db password=Zq7X port=x"),
        ("mysql", "mysql://app:1?Zq7X@db/shop"),
        ("mysql", "mysql://app:a Zq7X@db:x/shop"),
    ] {
        let project = project_with_event(&format!(
            "[app.shop.db.out]\ntype = '{kind}'\ntables = ['t']\nconnection.url = '{url}'"
        ));
        let answer = project.litepost(&["check"]);
        assert!(answer.code == 1 && !answer.says("Zq7X"), "{answer:?}");
    }
}

mod system {
    use super::*;

    #[test]
    fn a_webhook_shows_no_part_of_its_url_that_came_from_a_variable_and_no_password() {
        for status in [400, 401] {
            let server = Receiver::start(move |head| {
                let lines = head.lines().filter(|line| line.starts_with("POST") || line.starts_with("authorization"));
                (status, format!("debug page: {} token=Zq", lines.collect::<Vec<_>>().join(" ")))
            });
            let address = &server.address;
            for url in [format!("http://u:pw@{address}/bot${{TOKEN}}/x"), "${URL}".to_owned()] {
                let project = webhook(&url);
                project.write(".env", format!("TOKEN=Zq\nURL=http://u:pw@{address}/Zq/x?a=b\n"));
                let shown = output(&project);
                assert!(shown.contains("debug page"), "{shown}");
                // The second is `u:pw` in base64.
                assert!(!shown.contains("Zq") && !shown.contains("dTpwdw"), "{url}: {shown}");
            }
        }
    }
}

/// The first error of `check` for a handler with `settings`, without the quoted line of the file.
fn configuration_error(settings: &str, variables: &str) -> String {
    let project = Project::with_config(&format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.jobs]\ntype = 'handler'\n{settings}"
    ));
    project.write(".env", variables);
    project.bad(1, &["check"]).lines().next().unwrap().to_owned()
}

#[test]
fn a_variable_elsewhere_in_the_file_leaves_an_error_intact() {
    let other_settings = [
        "[app.shop.recurring.report]\ncron = '0 3 * * *'\ntopic = 't'\nenabled = '${WORD:-true}'",
        "[app.shop.sink.other]\ntype = 'exec'\nconnection = { command = ['sh'], env = { A = '${WORD:-true}' } }",
    ];
    for mistake in ["connection.batch = 'yes'", "[app.shop.recurring.a]\ncron = '0 3 * * *'\ntopic = 't'\nenabled = 7"]
    {
        let settings = format!("connection.python = 'jobs:run'\n{mistake}");
        let expected = configuration_error(&settings, "");
        assert!(expected.contains("true or false"), "{expected}");

        for other_setting in other_settings {
            for variables in ["", "WORD=true", "WORD=false"] {
                assert_eq!(configuration_error(&format!("{settings}\n{other_setting}"), variables), expected);
            }
        }
    }
}

#[test]
fn an_error_shows_no_secret_of_its_own_connection() {
    for (settings, expected) in [
        ("connection.python = '${SECRET}'", "${SECRET}"),
        ("connection.python = '${UNSET:-${SECRET}}'", "${SECRET}"),
        ("connection.python = '${UNSET:-hunter}'", "${UNSET:-***}"),
        ("connection.python = '${cmd:echo hunter}'", "${cmd:echo ***}"),
        ("connection.python = 'hunter'\nconnection.env.A = '${UNSET:-hunter}'", "${UNSET:-***}"),
        ("connection.python = 'hunter'\nconnection.env.A = 'hunter'", "***"),
        ("connection.batch = 'pg://u:hunter@${HOST}/d'", "pg://***@${HOST}/d"),
    ] {
        let error = configuration_error(settings, "SECRET=hunter\nHOST=jobs");
        assert!(error.contains("app.shop.sink.jobs.connection."), "{error}");
        assert!(error.ends_with(&format!("{expected:?}")) && !error.contains("hunter"), "{settings}: {error}");
    }
}
