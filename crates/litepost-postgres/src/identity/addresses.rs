//! The addresses at which the original outbox was reached: each `host:port` that a URL lists.
//!
//! Invariant: an address is added only while the outbox is known to be the original.

use litepost_store::StoreError;
use litepost_store::StoredState as _;
use litepost_store::lanes::HolderInfo;
use litepost_store::meta;

use crate::db::Db;

/// The oldest are forgotten beyond this number.
const ADDRESSES_MAX: usize = 256;

const SCHEME: &str = "postgres://";

pub(super) fn is_url(name: &str) -> bool {
    name.starts_with(SCHEME)
}

/// Whether all of this connection's addresses are known; `None` if none has been recorded.
pub(super) fn is_current_known(db: &Db) -> Result<Option<bool>, StoreError> {
    let has_all = |stored_addresses: String| {
        current_addresses(db).iter().all(|address| stored_addresses.lines().any(|line| line == address))
    };
    Ok(db.setting(meta::ADDRESSES)?.map(has_all))
}

/// Puts this connection's addresses at the front of the stored list, which has one per line.
pub(super) fn record_current(db: &Db) -> Result<(), StoreError> {
    let stored_addresses = db.setting(meta::ADDRESSES)?.unwrap_or_default();
    let new_addresses = current_addresses(db);

    let older_addresses = stored_addresses.lines().filter(|line| !new_addresses.iter().any(|address| address == line));
    let addresses: Vec<&str> =
        new_addresses.iter().map(String::as_str).chain(older_addresses).take(ADDRESSES_MAX).collect();
    db.save_setting(meta::ADDRESSES, &addresses.join("\n"))
}

pub(super) fn clear(db: &Db) -> Result<(), StoreError> {
    db.delete_setting(meta::ADDRESSES)
}

fn current_addresses(db: &Db) -> Vec<String> {
    parse_addresses(db.name(), &HolderInfo::current().host)
}

/// The addresses in an outbox's name. A loopback address or a socket means another server on each `machine`.
fn parse_addresses(name: &str, machine: &str) -> Vec<String> {
    let Some(url) = name.strip_prefix(SCHEME).and_then(|url| url.split('?').next()) else {
        return vec![name.to_owned()];
    };

    // The servers are between the login and the database. A socket's path begins with an encoded slash, `%2f`.
    let servers = url.rsplit('@').next().and_then(|rest| rest.split('/').next()).unwrap_or_default().to_lowercase();
    let is_local =
        |server: &str| ["localhost:", "127.", "[::1]", "%2f"].iter().any(|prefix| server.starts_with(prefix));
    let to_address = |server: &str| if is_local(server) { format!("{server} on {machine}") } else { server.to_owned() };
    servers.split(',').map(to_address).collect()
}

#[cfg(test)]
mod tests {
    use super::parse_addresses;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        assert_eq!(
            parse_addresses("postgres://a@b@DB1:5432,db2:6432/shop?search_path=x@y", "m"),
            ["db1:5432", "db2:6432"]
        );
        assert_eq!(
            parse_addresses("postgres://localhost:5432,%2Frun:5432/shop", "m"),
            ["localhost:5432 on m", "%2frun:5432 on m"]
        );
        assert_eq!(parse_addresses("orders", "m"), ["orders"]);
    }
}
