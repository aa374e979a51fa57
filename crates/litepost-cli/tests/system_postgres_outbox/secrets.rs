//! No output shows the URL's password; the helpers check each one.

use litepost_relay::config::{AppBuilder, AppOptions as _, ConfigBuilder};

use crate::support::{FILE, PASSWORD, Shop};

const COMMANDS: [&[&str]; 10] = [
    &["migrate"],
    &["status", "--json"],
    &["doctor"],
    &["verify"],
    &["preflight"],
    &["tail"],
    &["prune"],
    &["dead", "list"],
    &["pause", "shop.file"],
    &["enqueue", "--topic", "orders", "--payload", "1"],
];

#[test]
fn failures_to_connect_name_the_outbox_without_its_password() {
    let mut shop = Shop::start(FILE);
    let good = shop.url.clone();
    let in_query = format!("{}?password=wrong-{PASSWORD}", shop.name());
    for url in [good.replace(PASSWORD, &format!("wrong-{PASSWORD}")), in_query] {
        shop.url = url;
        for command in COMMANDS.into_iter().chain([&["check", "--connect"][..], &["run", "--until-idle"]]) {
            let failure = shop.bad(command);
            assert!(failure.contains(&shop.name()) && failure.contains("password authentication failed"), "{failure}");
        }
    }

    let name = shop.name();
    let output = shop.command(&["status", "--database", &name]).env("PGPASSWORD", PASSWORD).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    shop.server.stop();
    for command in COMMANDS {
        assert!(shop.bad(&[command, &["--database", &good]].concat()).contains(&name));
    }
}

#[test]
fn malformed_urls_and_mistakes_beside_a_url_do_not_show_it() {
    let mut shop = Shop::start(FILE);
    let (good, server) = (shop.url.clone(), format!("127.0.0.1:{}", shop.server.port()));
    for url in [
        format!("postgres://shop:a@{PASSWORD}@{server}/postgres"),
        format!("postgres://shop:1/a?{PASSWORD}=b@{server}/postgres"),
        format!("postgres://shop:{PASSWORD}/postgres"),
        format!("postgres://shop:{PASSWORD}@{server}x/postgres"),
        format!("postgres://{server}/postgres&password={PASSWORD}"),
        format!("postgres://{server}/postgres?sslmode={PASSWORD}"),
        format!("postgres://shop:{PASSWORD}@[::1/postgres"),
    ] {
        assert!(shop.bad(&["status", "--database", &url]).contains("invalid PostgreSQL URL"), "{url}");
        shop.write("literal.toml", &format!("[app.shop]\ndatabase = '{url}'\nunknown = 1\n"));
        assert!(shop.bad(&["check", "--config", "literal.toml"]).contains("invalid PostgreSQL URL"), "{url}");
        shop.url = url;
        assert!(shop.bad(&["check", "--json"]).contains("invalid PostgreSQL URL"));
    }

    // The lines around a mistake are quoted.
    shop.write(
        "literal.toml",
        &format!("[app.shop]\ndatabase = 'postgres://shop:a, {PASSWORD}@{server}/d'\nlanes = 0\n"),
    );
    shop.bad(&["check", "--config", "literal.toml"]);
    for command in [&["migrate", &good][..], &["run", "--config", &good], &["status", "--database", &good, "-c", "x"]] {
        shop.bad(command);
    }

    let builder = ConfigBuilder::new().app(AppBuilder::new("shop").database(good.as_str()));
    let shown = format!("{builder:?} {:?}", builder.clone().build(".").unwrap());
    assert!(shown.contains(&shop.name()) && !shown.contains(PASSWORD), "{shown}");
}
