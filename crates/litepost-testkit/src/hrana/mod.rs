//! A Hrana server of the test's own: HTTP, versions 2 and 3, over a SQLite file.
//!
//! Called by tests of the libSQL destination; there is no small server of the whole protocol to install, and none that
//! loses an answer on demand. It is held against the official client (`tests/it/hrana.rs`). Invariants: a stream is one
//! SQLite connection, and its transaction is rolled back when the stream ends, however it ends; a baton is good once.

mod engine;
mod http;
mod rules;
mod wire;

use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::Connection;
use tokio::sync::oneshot;

use crate::clock;

/// How a server behaves.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct HranaOptions {
    /// Whether version 3 is there.
    pub v3: bool,
    /// The token that every request must bring.
    pub token: Option<String>,
    /// How long a stream lives without a request.
    pub expiry: Duration,
    /// Whether the rest of a stream must go to another port, which `base_url` names.
    pub moves_streams: bool,
    /// Largest body, bytes.
    pub body_max: usize,
    /// Whether conditions of batch steps are looked at. Only a broken server ignores them.
    pub conditions: bool,
    /// Whether it is a replica, which reports the errors of writes as `PROXY_ERROR`, and can fail after a commit.
    pub replica: bool,
    /// Whether the token may only read: a pipeline that writes is answered with 403.
    pub read_only: bool,
    /// The most SQL texts that a stream stores.
    pub stored_max: usize,
    /// A batch with more steps is rolled back with `TRANSACTION_TIMEOUT`; stands for sqld's limit of 5 seconds.
    pub steps_max: usize,
    /// The most bytes of values in the response to one request; more is `RESPONSE_TOO_LARGE`.
    pub response_max: usize,
}

impl Default for HranaOptions {
    fn default() -> Self {
        Self {
            v3: true,
            token: None,
            expiry: Duration::from_secs(10),
            moves_streams: false,
            body_max: 16 << 20,
            conditions: true,
            replica: false,
            read_only: false,
            stored_max: 50,
            steps_max: usize::MAX,
            response_max: 10_000_000,
        }
    }
}

/// What goes wrong with one pipeline.
#[derive(Clone, Debug)]
pub enum HranaFault {
    /// It is executed, and the connection breaks before the answer.
    LoseReply,
    /// It is not executed; this status is answered, with `Retry-After` in seconds.
    Status(u16, Option<u64>),
    /// It is executed after this time.
    Slow(Duration),
    /// It gets no answer, and is executed by [`HranaServer::execute_delayed`].
    Delay,
    /// It is not executed; a redirect with this status to this place is answered.
    Redirect(u16, String),
}

/// A running server; it stops when this is dropped.
#[derive(Debug)]
pub struct HranaServer {
    shared: Arc<Shared>,
    ports: (u16, u16),
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// What all requests share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) path: PathBuf,
    pub(crate) options: HranaOptions,
    streams: Mutex<HashMap<String, Stream>>,
    faults: Mutex<VecDeque<(String, HranaFault)>>,
    /// The bodies that met [`HranaFault::Delay`].
    delayed: Mutex<Vec<Vec<u8>>>,
    batons: AtomicU64,
    requests: AtomicUsize,
    pipelines: AtomicUsize,
    resumed: AtomicUsize,
    moved_to: Mutex<Option<String>>,
    /// The error that every write gets.
    write_error: Mutex<Option<(String, String)>>,
    failed_writes: AtomicUsize,
    /// The file of a replica that has fallen behind.
    stale: Mutex<Option<PathBuf>>,
}

/// A stream between two requests.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) db: Connection,
    pub(crate) stored: HashMap<i32, String>,
    pub(crate) seen: Instant,
}

impl HranaServer {
    /// Serves the SQLite file at `path` on a free port.
    ///
    /// # Panics
    /// When it cannot start.
    pub fn start(path: &Path, options: HranaOptions) -> Self {
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            options,
            streams: Mutex::default(),
            faults: Mutex::default(),
            delayed: Mutex::default(),
            batons: AtomicU64::new(1),
            requests: AtomicUsize::new(0),
            pipelines: AtomicUsize::new(0),
            resumed: AtomicUsize::new(0),
            moved_to: Mutex::new(None),
            write_error: Mutex::new(None),
            failed_writes: AtomicUsize::new(0),
            stale: Mutex::new(None),
        });
        let mut server = Self { shared, ports: (0, 0), running: None };
        server.start_again();
        server
    }

    /// `http://127.0.0.1:…`
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.0)
    }

    /// The next pipeline whose body contains `text` meets `fault`; the first fault that fits is used up.
    pub fn inject(&self, text: &str, fault: HranaFault) {
        self.shared.faults.lock().push_back((text.to_owned(), fault));
    }

    /// Executes the pipelines that met [`HranaFault::Delay`], as if they arrived now. Returns how many found their stream.
    pub fn execute_delayed(&self) -> usize {
        let bodies = std::mem::take(&mut *self.shared.delayed.lock());
        let bodies = bodies.iter().filter_map(|body| serde_json::from_slice(body).ok());
        bodies.filter_map(|body| http::run(&self.shared, body, &Mutex::default()).ok()).count()
    }

    /// Faults that nothing has met yet.
    pub fn faults_left(&self) -> usize {
        self.shared.faults.lock().len()
    }

    /// From here on nothing goes wrong.
    pub fn heal(&self) {
        self.shared.faults.lock().clear();
        *self.shared.write_error.lock() = None;
    }

    /// Until [`HranaServer::heal`], every statement that writes fails with this error.
    pub fn fail_writes(&self, code: &str, message: &str) {
        *self.shared.write_error.lock() = Some((code.to_owned(), message.to_owned()));
    }

    /// How many statements [`HranaServer::fail_writes`] has failed so far.
    pub fn failed_writes(&self) -> usize {
        self.shared.failed_writes.load(Ordering::SeqCst)
    }

    /// HTTP requests so far.
    pub fn requests(&self) -> usize {
        self.shared.requests.load(Ordering::SeqCst)
    }

    /// Pipelines that were executed so far.
    pub fn pipelines(&self) -> usize {
        self.shared.pipelines.load(Ordering::SeqCst)
    }

    /// Pipelines that went on with a stream.
    pub fn resumed(&self) -> usize {
        self.shared.resumed.load(Ordering::SeqCst)
    }

    /// Streams that are open.
    pub fn streams(&self) -> usize {
        self.shared.streams.lock().len()
    }

    /// From here on, queries outside a transaction see the database as it is now. A replica of sqld answers those from its own
    /// copy, which can lack even the writes of the same stream.
    ///
    /// # Panics
    /// When the database cannot be copied.
    pub fn stop_replicating(&self) {
        let copy = self.shared.path.with_extension("replica");
        let db = Connection::open(&self.shared.path).expect("the database");
        db.execute("VACUUM INTO ?1", [copy.to_string_lossy()]).expect("a copy of the database");
        *self.shared.stale.lock() = Some(copy);
    }

    /// Ends every stream, as a server does that is moved or runs out of memory.
    pub fn drop_streams(&self) {
        self.shared.streams.lock().clear();
    }

    /// Breaks every connection and forgets every stream, as a crash would.
    pub fn kill(&mut self) {
        if let Some(running) = self.running.take() {
            // The thread may have ended already.
            let _ = running.stop.send(());
            let _ = running.thread.join();
        }
        self.drop_streams();
    }

    /// Serves again on the same port.
    ///
    /// # Panics
    /// When the port was taken meanwhile.
    pub fn start_again(&mut self) {
        let (stop, stopped) = oneshot::channel();
        let (ready, started) = std::sync::mpsc::channel();
        let (shared, ports) = (Arc::clone(&self.shared), self.ports);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .expect("a runtime for the Hrana server");
            runtime.block_on(http::serve(shared, ports, ready, stopped));
            runtime.shutdown_timeout(Duration::from_millis(200));
        });
        self.ports = started.recv().expect("the Hrana server did not start");
        self.running = Some(Running { stop, thread });
        *self.shared.moved_to.lock() = Some(format!("http://127.0.0.1:{}", self.ports.1));
    }
}

impl Drop for HranaServer {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Shared {
    /// The fault that this body meets.
    pub(crate) fn fault(&self, body: &str) -> Option<HranaFault> {
        let mut faults = self.faults.lock();
        let at = faults.iter().position(|(text, _)| body.contains(text.as_str()))?;
        faults.remove(at).map(|(_, fault)| fault)
    }

    /// The code and message that a write fails with.
    pub(crate) fn write_error(&self) -> Option<(String, String)> {
        let error = self.write_error.lock().clone();
        self.failed_writes.fetch_add(usize::from(error.is_some()), Ordering::SeqCst);
        error
    }

    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn count_pipeline(&self, resumed: bool) {
        self.pipelines.fetch_add(1, Ordering::SeqCst);
        self.resumed.fetch_add(usize::from(resumed), Ordering::SeqCst);
    }

    /// A new stream.
    pub(crate) fn open(&self) -> rusqlite::Result<Stream> {
        let db = Connection::open(&self.path)?;
        db.busy_timeout(Duration::from_secs(2))?;
        // sqld's defaults for `durability_mode` and `max_row_size`.
        db.pragma_update(None, "synchronous", "normal")?;
        db.set_limit(rusqlite::limits::Limit::SQLITE_LIMIT_LENGTH, 5_000_000)?;
        Ok(Stream { db, stored: HashMap::new(), seen: clock::now() })
    }

    /// A stream on the replica's own copy, if that has fallen behind.
    pub(crate) fn stale(&self) -> Option<Stream> {
        let db = Connection::open(self.stale.lock().as_ref()?).expect("the replica's copy");
        Some(Stream { db, stored: HashMap::new(), seen: clock::now() })
    }

    /// Takes the stream of a baton out; `None` when there is none, or it has expired.
    pub(crate) fn take(&self, baton: &str) -> Option<Stream> {
        self.streams.lock().remove(baton).filter(|stream| stream.seen.elapsed() < self.options.expiry)
    }

    /// Puts a stream back under a new baton.
    pub(crate) fn put(&self, mut stream: Stream) -> String {
        let baton = format!("baton-{}-{}", std::process::id(), self.batons.fetch_add(1, Ordering::SeqCst));
        stream.seen = clock::now();
        self.streams.lock().insert(baton.clone(), stream);
        baton
    }

    /// Where the rest of a stream goes.
    pub(crate) fn moved_to(&self) -> Option<String> {
        self.moved_to.lock().clone().filter(|_| self.options.moves_streams)
    }

    /// Ends what has expired.
    pub(crate) fn reap(&self) {
        self.streams.lock().retain(|_, stream| stream.seen.elapsed() < self.options.expiry);
    }
}
