//! Well-known programs from Debian's packages run their own benchmarks and self-tests in real
//! guests.

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};

const SMALL: [&str; 4] = ["--hosts", "1", "--replicas", "1"];

/// Runs `script` in a container of the image and returns its output. There are no timeouts, because
/// the images are large and guests under TCG are slow.
fn run(cell: &Cell, image: &str, script: &str) -> String {
    run_with(cell, &[], image, script)
}

/// Like `run`, with extra flags for `docker run`.
fn run_with(cell: &Cell, flags: &[&str], image: &str, script: &str) -> String {
    let docker = cell.docker(1);
    let archive = Cell::image_archive(image);
    let load = ["load", "-i", archive.to_str().expect("a text path")];
    let mut stdout = String::new();
    let run = [&["run", "--rm"], flags, &[image, "bash", "-c", script]].concat();
    for command in [&load[..], &run] {
        let output = docker.command(command).output().expect("the `docker` client is on PATH");
        stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{image}: {}: {stdout}{errors}", output.status);
    }
    stdout
}

/// # Panics
/// If the output lacks any of the `wanted` strings.
fn require(stdout: &str, wanted: &[&str]) {
    for text in wanted {
        assert!(stdout.contains(text), "{text:?} in {stdout}");
    }
}

#[test]
fn redis_nginx_and_postgres_pass_their_benchmarks() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("sb", 24600, &SMALL);

    claim("redis-benchmark completes against redis");
    let script = "redis-server --daemonize yes >/dev/null; \
                  until redis-cli ping 2>/dev/null | grep -q PONG; do :; done; \
                  redis-benchmark -q -n 1000 -c 10 -t set,get; redis-cli dbsize";
    let stdout = run(&cell, "redis", script);
    require(&stdout, &["SET: ", "GET: "]);
    assert_eq!(stdout.matches("requests per second").count(), 2, "{stdout}");
    assert!(stdout.ends_with("\n1\n"), "the benchmark must write exactly one key: {stdout}");

    claim("ab reaches nginx through a port redirect, with both iptables backends working");
    let script =
        "set -e; nginx; redirect='-t nat -A OUTPUT -p tcp -j REDIRECT --to-ports 80 --dport'
                  iptables-legacy $redirect 81; iptables-nft $redirect 82; : </dev/tcp/127.0.0.1/81
                  ab -q -n 300 -c 10 http://127.0.0.1:82/ | tr -s ' '";
    let stdout = run_with(&cell, &["--cap-add", "NET_ADMIN"], "nginx", script);
    require(&stdout, &["Complete requests: 300\n", "Failed requests: 0\n"]);
    assert!(!stdout.contains("Non-2xx"), "{stdout}");

    claim("initdb accepts a new volume, as in the official image, and pgbench completes");
    let script = "set -e; export PGDATA=/var/lib/postgresql/data; install -d -o postgres $PGDATA /var/run/postgresql; \
                  su postgres -c 'set -e; PATH=/usr/lib/postgresql/15/bin:$PATH; initdb --no-sync; \
                  pg_ctl start -t 600 -l /tmp/log; pgbench -i -q 2>&1; pgbench -c 4 -t 25'";
    let stdout = run_with(&cell, &["-v", "/var/lib/postgresql/data"], "postgres", script);
    require(&stdout, &["actually processed: 100/100\n", "failed transactions: 0 "]);
}

#[test]
fn python_and_java_pass_self_tests() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("lt", 24700, &SMALL);

    claim("Python passes its epoll, mmap, struct and zlib tests");
    let tests = "test_epoll test_mmap test_struct test_zlib";
    let stdout = run(&cell, "python", &format!("python3 -m test {tests} 2>&1"));
    require(&stdout, &["All 4 tests OK.", "Tests result: SUCCESS"]);

    claim("a Java program compiles and runs with heap verification around each GC");
    let script = format!(
        "cat > /tmp/Primes.java <<'END'\n{PRIMES}END\n\
         java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:+UnlockDiagnosticVMOptions \
         -XX:+VerifyBeforeGC -XX:+VerifyAfterGC /tmp/Primes.java"
    );
    assert_eq!(run(&cell, "openjdk", &script), "2262 primes\n");
}

/// A Java program that counts the primes below 20,000 in four threads.
const PRIMES: &str = "\
import java.math.BigInteger;
import java.util.ArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

class Primes {
    public static void main(String[] words) throws Exception {
        var pool = Executors.newFixedThreadPool(4);
        var parts = new ArrayList<Future<Integer>>();
        for (int part = 0; part < 4; part++) {
            int first = part;
            parts.add(pool.submit(() -> {
                int found = 0;
                for (int n = first; n < 20_000; n += 4) {
                    found += BigInteger.valueOf(n).isProbablePrime(20) ? 1 : 0;
                }
                return found;
            }));
        }
        int found = 0;
        for (var part : parts) found += part.get();
        pool.shutdown();
        System.gc();
        System.out.println(found + \" primes\");
    }
}
";
