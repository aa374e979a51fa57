//! OpenTelemetry: spans of what this program does, and its metrics, sent to the collector that the environment names.
//!
//! Started by the commands that make spans. Invariants: without a collector nothing is started and nothing is sent; a
//! collector that does not answer holds a command up for a moment at its end, and never a delivery; no span holds a payload;
//! a setting that cannot be honoured causes a warning, never a failure.

use litepost_relay::relay::trace;
use opentelemetry::global::{self, BoxedSpan};
use opentelemetry::metrics::Meter;
use opentelemetry::trace::{Span as _, SpanKind, Status, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, KeyValue};

use crate::failure::CommandError;

/// The only protocol that the exporters speak.
const PROTOCOL: &str = "http/protobuf";

/// Exports telemetry while it exists, and flushes it when dropped.
#[derive(Default)]
pub(crate) struct TelemetryGuard {
    #[cfg(feature = "otlp")]
    providers: otlp::TelemetryProviders,
}

fn non_empty_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// Whether `signal`, `TRACES` or `METRICS`, is to be exported. Warns of settings that prevent it.
fn is_exported(signal: &str) -> bool {
    let unsupported = |variable: &str, value: &str, supported: &str| {
        let signal = signal.to_lowercase();
        tracing::warn!(
            "{variable} is {value}, but litepost supports only {supported}; no {signal} are exported that way"
        );
    };
    let variable = format!("OTEL_{signal}_EXPORTER");
    let exporters = non_empty_variable(&variable).map_or_else(|| "otlp".to_owned(), |names| names.to_lowercase());
    let exporters = || exporters.split(',').map(str::trim);
    for name in exporters().filter(|name| !matches!(*name, "otlp" | "none" | "")) {
        unsupported(&variable, name, "otlp");
    }
    if exporters().all(|name| name != "otlp") {
        return false;
    }
    // The variable of one signal overrides that of all.
    let setting = |name: &str| {
        let variables = [format!("OTEL_EXPORTER_OTLP_{signal}_{name}"), format!("OTEL_EXPORTER_OTLP_{name}")];
        variables.into_iter().find_map(|variable| Some((non_empty_variable(&variable)?, variable)))
    };
    match setting("PROTOCOL") {
        Some((protocol, variable)) if !protocol.trim().eq_ignore_ascii_case(PROTOCOL) => {
            unsupported(&variable, &protocol, &format!("{PROTOCOL} (usually on port 4318)"));
            false
        }
        _ => setting("ENDPOINT").is_some(),
    }
}

impl TelemetryGuard {
    /// Starts what the environment asks for, as far as it is supported.
    pub(crate) fn start() -> Self {
        if non_empty_variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Self::default();
        }
        let (traces, metrics) = (is_exported("TRACES"), is_exported("METRICS"));
        #[cfg(feature = "otlp")]
        return Self { providers: otlp::TelemetryProviders::start(traces, metrics) };
        #[cfg(not(feature = "otlp"))]
        {
            if traces || metrics {
                let hint = litepost_connect::rebuild_hint("otlp");
                tracing::warn!("this program was built without OpenTelemetry (feature otlp): nothing is sent; {hint}");
            }
            Self::default()
        }
    }

    /// What metrics go through; `None` when nobody collects them.
    #[allow(clippy::unused_self, reason = "without the feature there is none")]
    pub(crate) fn meter(&self) -> Option<Meter> {
        #[cfg(feature = "otlp")]
        return self.providers.meter();
        #[cfg(not(feature = "otlp"))]
        None
    }

    /// A span that ends with [`ActiveSpan::end`]. It belongs to the trace of `parent` (a traceparent), else to that of the
    /// variable `TRACEPARENT`, else it begins one.
    #[allow(clippy::unused_self, reason = "without telemetry that was started there are no spans")]
    pub(crate) fn span(
        &self,
        name: String,
        kind: SpanKind,
        parent: Option<&str>,
        attributes: impl IntoIterator<Item = KeyValue>,
    ) -> ActiveSpan {
        let outer = non_empty_variable("TRACEPARENT");
        let parent = parent.or(outer.as_deref()).and_then(|text| trace::remote(text.trim()));
        let context = parent.map_or_else(Context::new, |parent| Context::new().with_remote_span_context(parent));
        let tracer = global::tracer("litepost");
        let builder = tracer.span_builder(name).with_kind(kind).with_attributes(attributes);
        ActiveSpan(builder.start_with_context(&tracer, &context))
    }
}

pub(crate) struct ActiveSpan(BoxedSpan);

impl ActiveSpan {
    /// What carries the trace on; `None` when there is no trace.
    pub(crate) fn traceparent(&self) -> Option<String> {
        let context = self.0.span_context();
        context.is_valid().then(|| trace::traceparent(context))
    }

    /// It is done, or has failed. Why is not said: a message may repeat what was to be written.
    pub(crate) fn end<T>(mut self, done: &Result<T, CommandError>, outcome: impl Into<opentelemetry::StringValue>) {
        if done.is_err() {
            self.0.set_status(Status::error("failed"));
        } else {
            self.0.set_attribute(KeyValue::new("litepost.outcome", outcome.into()));
        }
        self.0.end();
    }
}

#[cfg(feature = "otlp")]
mod otlp {
    //! The exporters.

    use std::time::Duration;

    use opentelemetry::global;
    use opentelemetry::metrics::{Meter, MeterProvider as _};
    use opentelemetry::{Key, KeyValue};
    use opentelemetry_otlp::{ExporterBuildError, MetricExporter, SpanExporter};
    use opentelemetry_sdk::Resource;
    use opentelemetry_sdk::metrics::SdkMeterProvider;
    use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector as _};
    use opentelemetry_sdk::trace::SdkTracerProvider;

    use super::non_empty_variable;

    /// What the last spans and figures may cost a command at its end.
    const LAST_WORDS: Duration = Duration::from_secs(3);

    #[derive(Default)]
    pub(super) struct TelemetryProviders {
        traces: Option<SdkTracerProvider>,
        metrics: Option<SdkMeterProvider>,
    }

    impl TelemetryProviders {
        pub(super) fn start(with_traces: bool, with_metrics: bool) -> Self {
            Self {
                traces: with_traces.then(traces).and_then(|built| built.inspect_err(|e| warn("traces", e)).ok()),
                metrics: with_metrics.then(metrics).and_then(|built| built.inspect_err(|e| warn("metrics", e)).ok()),
            }
        }

        pub(super) fn meter(&self) -> Option<Meter> {
            self.metrics.as_ref().map(|metrics| metrics.meter("litepost"))
        }
    }

    impl Drop for TelemetryProviders {
        fn drop(&mut self) {
            // A collector that is gone has been told of in the log.
            if let Some(traces) = self.traces.take() {
                let _ = traces.shutdown_with_timeout(LAST_WORDS);
            }
            if let Some(metrics) = self.metrics.take() {
                let _ = metrics.shutdown_with_timeout(LAST_WORDS);
            }
        }
    }

    fn resource() -> Resource {
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        Resource::builder().with_attribute(version).with_service_name(service_name()).build()
    }

    /// `OTEL_SERVICE_NAME` ranks above `OTEL_RESOURCE_ATTRIBUTES`. The library's builder has them the other way round.
    fn service_name() -> String {
        let attribute = EnvResourceDetector::new().detect().get(&Key::from_static_str("service.name"));
        let attribute = attribute.map(|name| name.to_string()).filter(|name| !name.is_empty());
        non_empty_variable("OTEL_SERVICE_NAME").or(attribute).unwrap_or_else(|| "litepost".to_owned())
    }

    fn traces() -> Result<SdkTracerProvider, ExporterBuildError> {
        let exporter = SpanExporter::builder().with_http().build()?;
        let provider = SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource()).build();
        global::set_tracer_provider(provider.clone());
        litepost_relay::relay::trace::install();
        Ok(provider)
    }

    fn metrics() -> Result<SdkMeterProvider, ExporterBuildError> {
        let exporter = MetricExporter::builder().with_http().build()?;
        let provider = SdkMeterProvider::builder().with_periodic_exporter(exporter).with_resource(resource()).build();
        Ok(provider)
    }

    /// Names only the variable, because the library's message repeats the endpoint, which may contain a password.
    fn warn(signal: &str, error: &ExporterBuildError) {
        let text = error.to_string();
        let mut words = text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
        let variable = words.find(|word| word.starts_with("OTEL_")).unwrap_or("an OTEL_EXPORTER_OTLP variable");
        tracing::warn!("{variable} has an invalid or unsupported value; no {signal} are exported");
    }
}
