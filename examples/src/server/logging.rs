//! The log of a server, on its standard error.

use std::fmt;
use std::io::IsTerminal as _;

use tracing::{Event, Level, Subscriber};
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::{LookupSpan, Scope};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::common::escape::without_controls;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogStyle {
    Short,
    Full,
    Json,
}

/// A server has no messages below `Info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogLevel {
    Error,
    Warn,
    Info,
}

/// Dropping the result writes the remaining lines.
pub(super) fn start(style: Option<LogStyle>, level: LogLevel) -> WorkerGuard {
    // A person at a terminal sees each line when it appears. A file is read later, and needs the time.
    let style = style.unwrap_or(if std::io::stderr().is_terminal() { LogStyle::Short } else { LogStyle::Full });

    // A thread of its own writes the log, so that a suspended terminal (Ctrl-S) or a full pipe cannot block the server.
    let (writer, guard) = tracing_appender::non_blocking(std::io::stderr());
    let log = tracing_subscriber::fmt().with_writer(writer);
    let level = match level {
        LogLevel::Error => Level::ERROR,
        LogLevel::Warn => Level::WARN,
        LogLevel::Info => Level::INFO,
    };
    // Spans pass at any level, because they name the server in each line.
    let filter = filter_fn(move |metadata| metadata.is_span() || *metadata.level() <= level);
    match style {
        LogStyle::Short => log.event_format(TextFormat { is_full: false }).finish().with(filter).init(),
        LogStyle::Full => log.event_format(TextFormat { is_full: true }).finish().with(filter).init(),
        LogStyle::Json => log.json().finish().with(filter).init(),
    }
    guard
}

/// Prints an event as `server 1: leader of term 3`.
struct TextFormat {
    /// Whether a line begins with the time in UTC and the level.
    is_full: bool,
}

impl<S, N> FormatEvent<S, N> for TextFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if self.is_full {
            SystemTime.format_time(&mut writer)?;
            write!(writer, " {:>5} ", event.metadata().level())?;
        }
        for span in context.event_scope().into_iter().flat_map(Scope::from_root) {
            if let Some(fields) = span.extensions().get::<FormattedFields<N>>() {
                write!(writer, "{} {fields}: ", span.name())?;
            }
        }
        let mut message = String::new();
        context.format_fields(Writer::new(&mut message), event)?;
        writeln!(writer, "{}", without_controls(&message))
    }
}
