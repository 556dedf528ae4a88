//! Tests of a run's output with slow readers and with syslog forwarding.

use super::*;
use berth_model::LogDriver;
use berth_model::container::log_driver::{Syslog, SyslogFormat, SyslogServer};
use berth_node_base::syslog::SyslogOptions;

#[actix_rt::test]
async fn attached_client_gets_all_output_when_logging_is_disabled() {
    let mut fixture = Fixture::new("cat; forever");
    fixture.hypervisor = Arc::new(Simulated::new(Deadlines::default(), Bytes::mib(8)));
    let mut settings = fixture.settings();
    Arc::make_mut(&mut settings.order.spec).log = LogDriver::None;
    let (directory, hypervisor) = (settings.directory.clone(), fixture.hypervisor.clone());
    let handle = start(
        settings,
        hypervisor,
        networks(),
        fixture.fact_sender.clone(),
        fixture.metrics.clone(),
    );
    fixture.started().await;
    let from = OutputFrom::Start;
    let mut reader = Reader::attach(&directory, Epoch(1), from, handle.readers()).await.unwrap();
    let line = "0123456789abcde\n".repeat(1 << 10);
    for _ in 0..192 {
        handle.write_stdin(line.clone().into()).await.unwrap();
    }
    // The log is trimmed several times during this sleep.
    tokio::time::sleep(Duration::from_secs(60)).await;
    handle.kill();
    assert_eq!(fixture.exited().await.code, 137);
    let mut length = 0;
    while let Some(chunk) = reader.next().await {
        length += chunk.unwrap().data.len();
    }
    assert_eq!(length, 192 * line.len());
}

fn syslog(server: SyslogServer) -> LogDriver {
    let (format, tag) = (SyslogFormat::Plain, "web".to_owned());
    LogDriver::Syslog(Box::new(Syslog { server, facility: 3, format, tag }))
}

#[actix_rt::test]
async fn start_fails_when_syslog_server_is_local_and_not_allowlisted() {
    let mut fixture = Fixture::new("forever");
    let mut settings = fixture.settings();
    let server = SyslogServer::Unix("/dev/log".to_owned());
    Arc::make_mut(&mut settings.order.spec).log = syslog(server);
    let (hypervisor, fact_sender) = (fixture.hypervisor.clone(), fixture.fact_sender.clone());
    let handle = start(settings, hypervisor, networks(), fact_sender, fixture.metrics.clone());
    let exit = fixture.start_failed().await;
    assert_eq!(exit.code, 128);
    let message = "unix:///dev/log is on the host itself";
    assert!(exit.error.contains(message), "{}", exit.error);
    fixture.wait_for_end(&handle).await;
}

#[actix_rt::test]
async fn output_written_while_node_was_down_is_forwarded_to_syslog() {
    let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap().to_string();
    let mut fixture = Fixture::new("sleep 5; print late; exit 0");
    let options = SyslogOptions { servers: vec![format!("udp://{address}")] };
    let simulated = Simulated::new(Deadlines::default(), Bytes::mib(1));
    fixture.hypervisor = Arc::new(simulated.with_syslog(options));
    let mut settings = fixture.settings();
    Arc::make_mut(&mut settings.order.spec).log = syslog(SyslogServer::Udp(address));
    let dependencies =
        || (fixture.hypervisor.clone(), fixture.fact_sender.clone(), fixture.metrics.clone());
    let (hypervisor, fact_sender, metrics) = dependencies();
    let handle = start(settings.clone(), hypervisor, networks(), fact_sender, metrics);
    let (hypervisor, fact_sender, metrics) = dependencies();
    fixture.started().await;
    let machine = handle.machine().unwrap();
    drop(handle);
    tokio::time::sleep(Duration::from_secs(6)).await;
    machine.power_off().await;
    machine.ended().await;

    let _handle = adopt(settings, hypervisor, networks(), fact_sender, metrics);
    assert_eq!(fixture.exited().await.code, 0);
    let mut buffer = [0; 1000];
    let count = server.recv(&mut buffer).await.unwrap();
    assert!(
        buffer[..count].ends_with(b": late"),
        "{:?}",
        String::from_utf8_lossy(&buffer[..count])
    );
}

#[actix_rt::test]
async fn output_printed_without_node_and_datastore_reaches_the_log() {
    let mut fixture = Fixture::new("print early; sleep 5; print late; forever");
    let (handle, directory) = (fixture.start(), fixture.settings().directory);
    fixture.started().await;
    let away = directory.with_extension("away");
    std::fs::rename(&directory, &away).unwrap();
    drop(handle);
    tokio::time::sleep(Duration::from_secs(6)).await;
    let handle = fixture.adopt();
    fixture.started().await;
    std::fs::rename(&away, &directory).unwrap();
    let mut reader = Reader::open(&directory, Epoch(1), OutputFrom::Start).await.unwrap();
    for line in ["early\n", "late\n"] {
        let chunk = tokio::time::timeout(TIMEOUT, reader.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(chunk.data, line.as_bytes());
    }
    handle.kill();
    assert_eq!(fixture.exited().await.code, 137);
}

#[actix_rt::test]
async fn output_of_a_run_that_ends_without_its_datastore_is_stored_when_that_returns() {
    let mut fixture = Fixture::new("sleep 5; print late; exit 0");
    let (handle, datastore) = (fixture.start(), fixture.root.path().join("datastore"));
    fixture.started().await;
    let (directory, from) = (fixture.settings().directory, OutputFrom::Start);
    let away = datastore.with_extension("away");
    std::fs::rename(&datastore, &away).unwrap();
    let mut reader = Reader::attach(&directory, Epoch(1), from, handle.readers()).await.unwrap();
    let (attached, exit) = tokio::join!(reader.next(), fixture.exited());
    assert_eq!(exit.code, 0);
    let error = attached.expect("an attached client gets an error").unwrap_err().to_string();
    assert!(error.contains("the end of the output was not stored"), "{error}");
    tokio::time::sleep(TIMEOUT).await;
    assert!(fixture.settings().run_directory.exists());
    std::fs::rename(&away, &datastore).unwrap();
    fixture.wait_for_end(&handle).await;
    assert_eq!(fixture.output().await, "late\n");
}
