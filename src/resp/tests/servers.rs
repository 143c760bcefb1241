//! Real servers for tests. Each runs in its own folder on a Unix socket, and is killed on drop, also after a panic.
//! `tests_rs/` uses this file too.
//!
//! `DCC_SERVERS` lists the server programs, separated by colons; the default is those on the PATH. If there is none, a
//! test passes, and the run says that it was left out.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The available server programs, one of each kind.
pub(crate) fn programs() -> Vec<PathBuf> {
    static REPORT: Once = Once::new();

    let programs = find_programs();
    if programs.is_empty() {
        REPORT.call_once(report_left_out);
    }
    programs
}

fn report_left_out() {
    let line = "== left out: the Rust tests on servers: there is no valkey-server or redis-server on PATH\n";
    // The test harness hides what a passing test prints with `eprintln!`, but not this.
    std::io::stderr().write_all(line.as_bytes()).expect("stderr is open");

    // nextest hides both, so `make` also collects such lines in a file.
    if let Some(path) = std::env::var_os("LEFT_OUT").filter(|path| !path.is_empty()) {
        let file = fs::File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("LEFT_OUT names a writable file");
    }
}

fn find_programs() -> Vec<PathBuf> {
    if let Some(named) = std::env::var_os("DCC_SERVERS") {
        return std::env::split_paths(&named).collect();
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = |name: &str| {
        std::env::split_paths(&path)
            .map(|folder| folder.join(name))
            .find(|file| file.is_file())
    };
    [on_path("valkey-server"), on_path("redis-server")]
        .into_iter()
        .flatten()
        .collect()
}

/// Runs a test with each kind of server.
pub(crate) fn with_each(options: &[&str], test: impl Fn(&RealServer)) {
    for program in programs() {
        println!("with {}", program.display());
        test(&RealServer::start(&program, options));
    }
}

/// Runs a test with each kind of server, and with the releases that `DCC_REDIS_6_2` and `DCC_REDIS_8` name.
pub(crate) fn with_each_release(test: impl Fn(&RealServer)) {
    with_each(&[], &test);
    for program in ["DCC_REDIS_6_2", "DCC_REDIS_8"]
        .into_iter()
        .filter_map(std::env::var_os)
        .map(PathBuf::from)
    {
        println!("with {}", program.display());
        test(&RealServer::start(&program, &[]));
    }
}

/// A running server.
pub(crate) struct RealServer {
    process: Child,
    program: PathBuf,
    options: Vec<String>,
    /// Holds every file that the server writes.
    pub(crate) folder: PathBuf,
}

impl RealServer {
    /// Starts a server and waits until it listens.
    pub(crate) fn start(program: &Path, options: &[&str]) -> Self {
        Self::try_start(program, options).unwrap_or_else(|| panic!("{} exited at once", program.display()))
    }

    /// Like `start`, but returns `None` if the server does not support the options.
    pub(crate) fn try_start(program: &Path, options: &[&str]) -> Option<Self> {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        // A socket path is limited to about 100 bytes.
        let folder = PathBuf::from(format!("/tmp/dcc-{}-{number}", std::process::id()));
        fs::create_dir_all(&folder).expect("a folder");
        let options: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
        let process = run(program, &folder, &options);
        let mut server = Self {
            process,
            program: program.to_owned(),
            options,
            folder,
        };
        server.listens().then_some(server)
    }

    /// Waits until the server listens. Returns false if it has exited.
    fn listens(&mut self) -> bool {
        let began = Instant::now();
        while UnixStream::connect(self.socket()).is_err() {
            if self.process.try_wait().is_ok_and(|ended| ended.is_some()) {
                return false;
            }
            assert!(
                began.elapsed() < Duration::from_secs(30),
                "{} does not listen",
                self.program.display()
            );
            std::thread::sleep(Duration::from_millis(5));
        }

        // Valkey opens its TLS port after its Unix socket, but before its first reply.
        !self.options.iter().any(|option| option == "--tls-port") || self.answers().is_ok()
    }

    fn answers(&self) -> std::io::Result<()> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        stream.write_all(b"PING\r\n")?;
        stream.read_exact(&mut [0])
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.folder.join("socket")
    }

    /// The server's `unix://` URL.
    pub(crate) fn url(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Sends the server a signal, such as `SIGSTOP` or `SIGCONT`.
    pub(crate) fn signal(&self, signal: i32) {
        // Safety: the process is a child of this one, and was not waited for.
        #[expect(unsafe_code, reason = "a signal")]
        let sent = unsafe { libc::kill(self.process.id().cast_signed(), signal) };
        assert_eq!(sent, 0);
    }

    /// Kills the server, runs `between`, and starts the server again.
    pub(crate) fn restart(&mut self, between: impl FnOnce()) {
        self.end();
        between();
        self.process = run(&self.program, &self.folder, &self.options);
        assert!(self.listens(), "the server did not restart");
    }

    fn end(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_file(self.socket());
    }
}

impl Drop for RealServer {
    fn drop(&mut self) {
        self.end();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

fn run(program: &Path, folder: &Path, options: &[String]) -> Child {
    let mut command = Command::new(program);
    command.current_dir(folder).args([
        "--port",
        "0",
        "--unixsocket",
        "socket",
        "--save",
        "",
        "--logfile",
        "log",
    ]);
    command
        .args(["--bind", "127.0.0.1"])
        .args(options)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("the server's program runs")
}

/// A port that is currently free.
pub(crate) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .expect("a port")
        .port()
}
