//! Hands an app's `on_copy` to the relay. The released structs have no field for it, so each destination's factory carries it.

use std::sync::Arc;

use litepost_engine::extra::ExtraSettings;

use super::Destination;
use super::spec::AppSpec;

pub(super) fn attach(app: &AppSpec, destinations: &mut [Destination]) {
    let Some(on_copy) = &app.copy.on_copy else { return };
    for Destination { factory, .. } in destinations {
        *factory = ExtraSettings::attach(Arc::clone(factory), |extra| extra.on_copy = on_copy.value);
    }
}
