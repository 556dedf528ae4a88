//! Tests of a run's output with slow readers and with syslog forwarding.

use super::*;
use berth_model::LogDriver;
use berth_model::container::log_driver::{Syslog, SyslogFormat, SyslogServer};
use berth_node_base::syslog::SyslogOptions;

#[actix_rt::test]
async fn who_is_attached_misses_nothing_though_output_is_not_kept() {
    let mut bench = Bench::new("cat; forever");
    bench.hypervisor = Arc::new(Simulated::new(Deadlines::default(), Bytes::mib(8)));
    let mut settings = bench.settings();
    Arc::make_mut(&mut settings.order.spec).log = LogDriver::None;
    let (directory, hypervisor) = (settings.directory.clone(), bench.hypervisor.clone());
    let handle = start(settings, hypervisor, networks(), bench.tell.clone(), bench.metrics.clone());
    bench.started().await;
    let from = OutputFrom::Start;
    let mut reader = Reader::attach(&directory, Epoch(1), from, handle.readers()).await.unwrap();
    let line = "0123456789abcde\n".repeat(1 << 10);
    for _ in 0..192 {
        handle.write_stdin(line.clone().into()).await.unwrap();
    }
    // The log is trimmed several times during this sleep.
    tokio::time::sleep(Duration::from_secs(60)).await;
    handle.kill();
    assert_eq!(bench.exited().await.code, 137);
    let mut length = 0;
    while let Some(piece) = reader.next().await {
        length += piece.unwrap().data.len();
    }
    assert_eq!(length, 192 * line.len());
}

fn syslog(server: SyslogServer) -> LogDriver {
    let (format, tag) = (SyslogFormat::Plain, "web".to_owned());
    LogDriver::Syslog(Box::new(Syslog { server, facility: 3, format, tag }))
}

#[actix_rt::test]
async fn whose_output_is_to_go_to_the_host_itself_does_not_start_unless_the_options_say_so() {
    let mut bench = Bench::new("forever");
    let mut settings = bench.settings();
    let server = SyslogServer::Unix("/dev/log".to_owned());
    Arc::make_mut(&mut settings.order.spec).log = syslog(server);
    let (hypervisor, tell) = (bench.hypervisor.clone(), bench.tell.clone());
    let handle = start(settings, hypervisor, networks(), tell, bench.metrics.clone());
    let exit = bench.start_failed().await;
    assert_eq!(exit.code, 128);
    let words = "unix:///dev/log is on the host itself";
    assert!(exit.error.contains(words), "{}", exit.error);
    bench.over(&handle).await;
}

#[actix_rt::test]
async fn the_last_lines_of_a_run_that_no_node_saw_end_go_to_syslog() {
    let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap().to_string();
    let mut bench = Bench::new("sleep 5; print late; exit 0");
    let options = SyslogOptions { servers: vec![format!("udp://{address}")] };
    let simulated = Simulated::new(Deadlines::default(), Bytes::mib(1));
    bench.hypervisor = Arc::new(simulated.with_syslog(options));
    let mut settings = bench.settings();
    Arc::make_mut(&mut settings.order.spec).log = syslog(SyslogServer::Udp(address));
    let around = || (bench.hypervisor.clone(), bench.tell.clone(), bench.metrics.clone());
    let (hypervisor, tell, metrics) = around();
    let handle = start(settings.clone(), hypervisor, networks(), tell, metrics);
    let (hypervisor, tell, metrics) = around();
    bench.started().await;
    let machine = handle.machine().unwrap();
    drop(handle);
    tokio::time::sleep(Duration::from_secs(6)).await;
    machine.power_off().await;
    machine.ended().await;

    let _handle = adopt(settings, hypervisor, networks(), tell, metrics);
    assert_eq!(bench.exited().await.code, 0);
    let mut heard = [0; 1000];
    let count = server.recv(&mut heard).await.unwrap();
    assert!(heard[..count].ends_with(b": late"), "{:?}", String::from_utf8_lossy(&heard[..count]));
}
