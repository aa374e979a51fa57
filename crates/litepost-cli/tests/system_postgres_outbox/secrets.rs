//! No output shows the URL's password; `Shop` checks each one.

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
    let good = shop.url().to_owned();
    let in_query = format!("{}?password=wrong-{PASSWORD}", shop.name());
    for url in [good.replace(PASSWORD, &format!("wrong-{PASSWORD}")), in_query] {
        shop.set_url(url);
        for command in COMMANDS.into_iter().chain([&["check", "--connect"][..], &["run", "--until-idle"]]) {
            let failure = shop.litepost(command);
            assert!(matches!(failure.code, 1 | 2) && failure.says(&shop.name()), "{failure:#?}");
            assert!(failure.says("password authentication failed"), "{failure:#?}");
        }
    }

    let name = shop.name();
    let output = shop.command(&["status", "--database", &name]).env("PGPASSWORD", PASSWORD).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    shop.server.stop();
    for command in COMMANDS {
        let failure = shop.litepost(&[command, &["--database", &good]].concat());
        assert!(matches!(failure.code, 1 | 2) && failure.says(&name), "{failure:#?}");
    }
}

#[test]
fn malformed_urls_and_mistakes_beside_a_url_do_not_show_it() {
    let mut shop = Shop::start(FILE);
    let (good, server) = (shop.url().to_owned(), format!("127.0.0.1:{}", shop.server.port()));
    for url in [
        format!("postgres://shop:a@{PASSWORD}@{server}/postgres"),
        format!("postgres://shop:1/a?{PASSWORD}=b@{server}/postgres"),
        format!("postgres://shop:{PASSWORD}/postgres"),
        format!("postgres://shop:{PASSWORD}@{server}x/postgres"),
        format!("postgres://{server}/postgres&password={PASSWORD}"),
        format!("postgres://{server}/postgres?sslmode={PASSWORD}"),
        format!("postgres://shop:{PASSWORD}@[::1/postgres"),
    ] {
        assert!(shop.bad(2, &["status", "--database", &url]).contains("invalid PostgreSQL URL"), "{url}");
        shop.write("literal.toml", format!("[app.shop]\ndatabase = '{url}'\nunknown = 1\n"));
        assert!(shop.bad(1, &["check", "--config", "literal.toml"]).contains("invalid PostgreSQL URL"), "{url}");
        shop.set_url(url);
        assert!(shop.output(1, &["check", "--json"]).contains("invalid PostgreSQL URL"));
    }

    // The lines around a mistake are quoted.
    shop.write(
        "literal.toml",
        format!("[app.shop]\ndatabase = 'postgres://shop:a, {PASSWORD}@{server}/d'\nlanes = 0\n"),
    );
    shop.bad(1, &["check", "--config", "literal.toml"]);
    shop.bad(2, &["migrate", &good]);
    shop.bad(1, &["run", "--config", &good]);
    shop.bad(1, &["status", "--database", &good, "-c", "x"]);

    let builder = ConfigBuilder::new().app(AppBuilder::new("shop").database(good.as_str()));
    let shown = format!("{builder:?} {:?}", builder.clone().build(".").unwrap());
    assert!(shown.contains(&shop.name()) && !shown.contains(PASSWORD), "{shown}");
}
