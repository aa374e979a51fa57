//! The service of `init --compose` delivers. A mount namespace stands in for a container engine: its root is read-only and has only the
//! system's programs and the file's volumes, and the relay runs as the file's user.

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::process::Command;

use litepost_testkit::cli::{Answer, Project};
use serde_json::Value;

const OWNER: &str = "1234:2345";
/// The arguments are pairs of a source and a target, then `--` and the command.
const CONTAINER: &str = r#"set -e
mount -t tmpfs -o mode=755 none "$ROOT"
bind() { mkdir -p "$1" "$ROOT$2"; mount --rbind "$1" "$ROOT$2"; }
for system in /usr /lib* /proc /dev; do bind $system $system; done
touch "$ROOT/litepost"; mount --bind "$PROGRAM" "$ROOT/litepost"
while [ "$1" != -- ]; do bind "$1" "$2"; shift 2; done
shift
mount -o remount,ro "$ROOT"
exec chroot --userspec="$ACCOUNT" --groups= "$ROOT" env -i -C "$WORKING_DIR" /litepost "$@" --until-idle"#;

/// The service as Compose reads it when no variable is set.
fn service(project: &Project) -> Value {
    let text = project.read("relay/compose.yaml");
    assert!(!text.replace("$$", "").contains('$'), "{text}");
    serde_yaml_ng::from_str::<Value>(&text.replace("$$", "$")).unwrap()["services"]["litepost"].take()
}

fn volume(entry: &Value) -> [&str; 2] {
    match entry.as_str() {
        Some(short) => short.split(':').collect::<Vec<_>>().try_into().unwrap(),
        None => ["source", "target"].map(|key| entry[key].as_str().unwrap()),
    }
}

fn up(project: &Project) -> Answer {
    let (service, root) = (service(project), tempfile::tempdir().unwrap());
    let mut volumes: Vec<_> = service["volumes"].as_array().unwrap().iter().map(volume).collect();
    volumes.sort_by_key(|[_, target]| target.len());
    let mut container = Command::new("unshare");
    container.args(["--mount", "sh", "-c", CONTAINER, "sh"]).args(volumes.concat()).arg("--");
    container.args(service["command"].as_array().unwrap().iter().map(|word| word.as_str().unwrap()));
    container.env("ROOT", root.path()).env("PROGRAM", env!("CARGO_BIN_EXE_litepost"));
    container.env("ACCOUNT", service["user"].as_str().unwrap_or("10001:10001"));
    container.env("WORKING_DIR", service["working_dir"].as_str().unwrap());
    Answer::of(container.current_dir(project.path("relay")).output().unwrap())
}

/// An application of another user than root, with one event in `database`.
fn application(database: &str) -> Project {
    let project = Project::new();
    project.write(database, "");
    std::fs::create_dir_all(project.path("relay")).unwrap();
    project.good(&["migrate", "--database", database]);
    project.good(&["enqueue", "--database", database, "--topic", "orders", "--payload", "4999"]);
    assert!(Command::new("chown").args(["-R", OWNER]).arg(project.folder()).status().unwrap().success());
    project
}

#[test]
fn the_service_delivers_wherever_the_paths_lead() {
    for (database, flag, sink) in [
        ("relay/shop.db", "--database=shop.db", "out/events.jsonl"),
        ("relay/shop.db", "--database=TOP/relay/shop.db", "TOP/new/events.jsonl"),
        ("shop.db", "--database=../shop.db", "events.jsonl"),
        ("data/shop.db", "--database=../data/shop.db", "../lib/events.jsonl"),
        ("a: $b/shop.db", "--database=TOP/a: $b/shop.db", "TOP/c #d/events.jsonl"),
        ("db/shop.db", "--database=sqlite:///TOP/db/shop.db", "events.jsonl"),
        ("db/shop.db", "--database=linked/shop.db", "events.jsonl"),
        ("db/shop.db", "--database=link.db", "events.jsonl"),
        ("db/acme/shop.db", "--database=TOP/db/*/shop.db", "events.jsonl"),
        ("db/orders.db", "--db-dir=../db", "events.jsonl"),
    ] {
        let project = application(database);
        symlink(project.path("db"), project.path("relay/linked")).unwrap();
        symlink("../db/shop.db", project.path("relay/link.db")).unwrap();
        let [flag, sink] = [flag, sink].map(|text| text.replace("TOP", project.folder().to_str().unwrap()));
        let printed = project.good(&["init", "relay", &flag, "--to", &sink, "--compose"]);
        let (answer, service) = (up(&project), service(&project));
        assert!(answer.code == 0 && !printed.contains("warning"), "{flag}: {printed}{service}\n{answer:#?}");
        assert!(std::fs::read_to_string(project.path("relay").join(sink)).unwrap().contains("4999"), "{flag}");
        assert_eq!(service["user"], OWNER);
    }
}

#[test]
fn without_a_database_the_manuals_image_runs_as_the_owner_of_the_configuration() {
    let project = Project::new();
    std::os::unix::fs::chown(project.write("relay/litepost.toml", ""), Some(7), Some(8)).unwrap();
    project.good(&["init", "relay", "--compose", "--force"]);
    let service = service(&project);
    assert_eq!([&service["user"], &service["restart"]], ["7:8", "unless-stopped"]);
    let manual = std::fs::read_to_string(litepost_testkit::release::path("docs/start/install.md")).unwrap();
    assert!(
        manual.contains(&format!("docker build -f contrib/Dockerfile -t {} .", service["image"].as_str().unwrap()))
    );
}

#[test]
fn a_private_configuration_stays_private_and_gets_a_warning() {
    let project = application("relay/app.db");
    let printed = project.good(&["init", "relay", "--sink", "http", "--compose"]);
    assert!(printed.contains("runs as 1234:2345, who cannot read"), "{printed}");
    let config = project.path("relay/litepost.toml").metadata().unwrap();
    assert_eq!((config.uid(), config.mode() & 0o777), (0, 0o600));
}

#[test]
fn a_path_that_cannot_be_mounted_gets_a_warning() {
    for database in ["/shop.db", "${DATABASE:-shop.db}"] {
        let project = Project::new();
        let printed = project.good(&["init", "relay", "--database", database, "--compose"]);
        assert!(printed.contains(&format!("no volume for {database}")), "{printed}");
        assert_eq!(service(&project)["volumes"], serde_json::json!([".:/data"]));
    }
}

#[test]
fn root_leaves_the_directory_of_a_future_database_to_the_application() {
    let project = application("other.db");
    let printed = project.good(&["init", "relay", "--database", "data/shop.db", "--compose"]);
    assert!(printed.contains("runs as 0:0, who cannot write"), "{printed}");
    assert_eq!(project.path("relay/data").metadata().unwrap().uid(), 1234);
}
