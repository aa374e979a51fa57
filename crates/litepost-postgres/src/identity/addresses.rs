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
pub(super) fn is_known(db: &Db) -> Result<Option<bool>, StoreError> {
    let has_all = |known: String| own(db).iter().all(|address| known.lines().any(|line| line == address));
    Ok(db.setting(meta::ADDRESSES)?.map(has_all))
}

pub(super) fn add(db: &Db) -> Result<(), StoreError> {
    let (known, own) = (db.setting(meta::ADDRESSES)?.unwrap_or_default(), own(db));
    let others = known.lines().filter(|line| !own.iter().any(|address| address == line));
    let all: Vec<&str> = own.iter().map(String::as_str).chain(others).take(ADDRESSES_MAX).collect();
    db.save_setting(meta::ADDRESSES, &all.join("\n"))
}

pub(super) fn clear(db: &Db) -> Result<(), StoreError> {
    db.delete_setting(meta::ADDRESSES)
}

fn own(db: &Db) -> Vec<String> {
    of(db.name(), &HolderInfo::current().host)
}

/// The addresses in an outbox's name. A loopback address or a socket means another server on each `machine`.
fn of(name: &str, machine: &str) -> Vec<String> {
    let Some(url) = name.strip_prefix(SCHEME).and_then(|url| url.split('?').next()) else {
        return vec![name.to_owned()];
    };
    let servers = url.rsplit('@').next().and_then(|rest| rest.split('/').next()).unwrap_or_default().to_lowercase();
    let is_local = |server: &str| ["localhost:", "127.", "[::1]", "%2f"].iter().any(|start| server.starts_with(start));
    let address = |server: &str| if is_local(server) { format!("{server} on {machine}") } else { server.to_owned() };
    servers.split(',').map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::of;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        assert_eq!(of("postgres://a@b@DB1:5432,db2:6432/shop?search_path=x@y", "m"), ["db1:5432", "db2:6432"]);
        assert_eq!(of("postgres://localhost:5432,%2Frun:5432/shop", "m"), ["localhost:5432 on m", "%2frun:5432 on m"]);
        assert_eq!(of("orders", "m"), ["orders"]);
    }
}
