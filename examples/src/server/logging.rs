//! The log of a server, on its standard error.

use std::fmt;

use tracing::{Event, Subscriber};
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::{LookupSpan, Scope};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogStyle {
    Short,
    Full,
    Json,
}

/// Dropping the result writes the remaining lines.
pub(super) fn start(style: LogStyle) -> WorkerGuard {
    // A thread of its own writes the log, so that a suspended terminal (Ctrl-S) or a full pipe cannot block the server.
    let (writer, guard) = tracing_appender::non_blocking(std::io::stderr());
    let log = tracing_subscriber::fmt().with_writer(writer);
    match style {
        LogStyle::Short => log.event_format(ShortFormat).init(),
        LogStyle::Full => log.with_ansi(false).init(),
        LogStyle::Json => log.json().init(),
    }
    guard
}

/// Prints an event as `server 1: leader of term 3`.
struct ShortFormat;

impl<S, N> FormatEvent<S, N> for ShortFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        for span in context.event_scope().into_iter().flat_map(Scope::from_root) {
            if let Some(fields) = span.extensions().get::<FormattedFields<N>>() {
                write!(writer, "{} {fields}: ", span.name())?;
            }
        }
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}
