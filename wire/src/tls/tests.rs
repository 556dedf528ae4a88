//! Tests of mutual TLS over loopback, including peers that must be rejected.

use super::*;
use crate::frame::FrameError;
use crate::hello::Hello;
use crate::pki::Authority;
use rustix::net::sockopt;
use rustls::client::danger::ServerCertVerifier as _;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

struct Pki {
    dir: TempDir,
    authority: Authority,
}

fn pki(cell: &str) -> Pki {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(cell, dir.path()).unwrap();
    Pki { dir, authority }
}

impl Pki {
    fn files(&self, role: Role, id: &str) -> TlsFiles {
        let identity = Identity::new(self.authority.cell(), role, id);
        let stem = format!("{role}-{id}");
        self.authority.issue_files(&identity, &["127.0.0.1"], self.dir.path(), &stem).unwrap()
    }

    fn tls(&self, role: Role, id: &str) -> Tls {
        Tls::load(&self.files(role, id)).unwrap()
    }
}

fn hello() -> Hello {
    Hello { protocol_min: 1, protocol_max: 1, build: "test".into(), features: vec![] }
}

type Met = Result<(Link, Identity), LinkError>;

/// Connects a client to a server and exchanges Hellos. The exchange is needed because a TLS 1.3
/// client learns of a rejected certificate only after the handshake.
async fn meet(client: &Tls, expect: Role, server: &Tls, allow: &[Role]) -> (Met, Met) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dial = async {
        let (mut link, peer) = client.connect(address, expect).await?;
        link.hello(&hello()).await?;
        Ok((link, peer))
    };
    let answer = async {
        let (tcp, _) = listener.accept().await.unwrap();
        let (mut link, peer) = server.accept(tcp, allow).await?;
        link.hello(&hello()).await?;
        Ok((link, peer))
    };
    tokio::join!(dial, answer)
}

#[tokio::test]
async fn peers_of_one_cell_learn_who_the_other_is() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (mut client, server_identity) = dialled.unwrap();
    let (mut server, client_identity) = answered.unwrap();
    assert_eq!(&server_identity, scheduler.identity());
    assert_eq!(&client_identity, node.identity());
    client.send(&("ping".to_owned(), 7u64)).await.unwrap();
    assert_eq!(server.receive().await.unwrap(), Some(("ping".to_owned(), 7u64)));
    server.close().await.unwrap();
    assert_eq!(client.receive::<u64>().await.unwrap(), None);
}

#[tokio::test]
async fn both_ends_notice_a_peer_that_lost_its_power() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    for met in [dialled, answered] {
        let stream = met.unwrap().0.into_stream();
        let (tcp, _) = stream.get_ref();
        assert!(sockopt::socket_keepalive(tcp).unwrap());
        assert_eq!(sockopt::tcp_keepidle(tcp).unwrap(), Duration::from_secs(10));
        assert_eq!(sockopt::tcp_keepintvl(tcp).unwrap(), Duration::from_secs(5));
        assert_eq!(sockopt::tcp_keepcnt(tcp).unwrap(), 3);
    }
}

#[test]
fn a_certificate_is_to_be_renewed_in_its_last_month() {
    const DAY: u64 = 24 * 60 * 60 * 1000;
    let mut pki = pki("cell-1");
    pki.authority = pki.authority.issuing_for(40);
    let node = pki.tls(Role::Node, "n1");
    // The expiry time is truncated to whole seconds.
    assert_eq!((node.expires_at_ms() + 1000 - node.issued_at_ms()) / DAY, 40);
    let before = |days: u64| node.days_to_renew(node.expires_at_ms() - days * DAY);
    assert_eq!([before(30), before(29), before(0)], [None, Some(29), Some(0)]);
    assert_eq!(node.days_to_renew(node.expires_at_ms() + DAY), Some(0));
}

#[tokio::test]
async fn a_peer_of_another_authority_is_refused_by_both_sides() {
    let (ours, theirs) = (pki("cell-1"), pki("cell-1"));
    let (node, scheduler) = (theirs.tls(Role::Node, "n1"), ours.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    assert!(matches!(dialled, Err(LinkError::Handshake(_))), "{dialled:?}");
    assert!(matches!(answered, Err(LinkError::Handshake(_))), "{answered:?}");
}

#[tokio::test]
async fn a_server_of_another_role_is_refused_in_the_handshake() {
    let pki = pki("cell-1");
    let (node, switch) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Switch, "s1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &switch, &[Role::Node]).await;
    let refused = dialled.unwrap_err();
    let LinkError::Handshake(error) = &refused else { panic!("{refused:?}") };
    assert!(error.to_string().contains("WrongRole"), "{error}");
    assert!(answered.is_err());
}

#[tokio::test]
async fn a_client_of_another_role_is_refused() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Scheduler]).await;
    let refused = answered.unwrap_err();
    assert!(matches!(refused, LinkError::Identity(IdentityError::WrongRole { .. })), "{refused:?}");
    assert!(dialled.is_err());
}

/// The CA is the same, so only the cell in the identity distinguishes the peers.
#[tokio::test]
async fn a_peer_of_another_cell_is_refused_even_under_our_authority() {
    let pki = pki("cell-1");
    let scheduler = pki.tls(Role::Scheduler, "1");
    let mut foreign = Material::load(&pki.files(Role::Node, "n1")).unwrap();
    foreign.identity.cell = "cell-2".into();
    // A verifier for cell-2 checks a certificate from cell-1.
    let verifier = foreign.verifier(&Role::ALL, ClientVerifier::Certified);
    let own = &scheduler.certificate();
    assert!(verifier.admit(own).is_err());
    assert!(ClientCertVerifier::verify_client_cert(&*verifier, own, &[], UnixTime::now()).is_err());
    let name = ServerName::IpAddress(std::net::Ipv4Addr::LOCALHOST.into());
    assert!(verifier.verify_server_cert(own, &[], &name, &[], UnixTime::now()).is_err());
}

#[tokio::test]
async fn a_client_without_a_certificate_is_refused() {
    let pki = pki("cell-1");
    let scheduler = pki.tls(Role::Scheduler, "1");
    let material = &scheduler.inner.material;
    let config = rustls::ClientConfig::builder_with_provider(material.provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(material.roots.clone())
        .with_no_client_auth();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dial = async {
        let tcp = TcpStream::connect(address).await.unwrap();
        let name = ServerName::IpAddress(address.ip().into());
        // This also shows that standard clients, which verify the IP address, accept berth's
        // certificates.
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap()
    };
    let answer = async {
        let (tcp, _) = listener.accept().await.unwrap();
        scheduler.accept(tcp, &Role::ALL).await
    };
    let (_stream, answered) = tokio::join!(dial, answer);
    assert!(matches!(answered, Err(LinkError::Handshake(_))), "{answered:?}");
}

#[tokio::test]
async fn plain_bytes_are_refused() {
    let pki = pki("cell-1");
    let scheduler = pki.tls(Role::Scheduler, "1");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    let answered = scheduler.accept(accepted, &Role::ALL).await;
    assert!(matches!(answered, Err(LinkError::Handshake(_))), "{answered:?}");
}

#[tokio::test]
async fn messages_over_the_limit_are_refused_by_both_sides() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (mut client, mut server) = (dialled.unwrap().0, answered.unwrap().0);
    server.set_limit(100);
    let refused = server.send(&vec![0u8; 200]).await;
    assert!(matches!(refused, Err(LinkError::TooLong { .. })));
    client.send(&vec![0u8; 200]).await.unwrap();
    let refused = server.receive::<Vec<u8>>().await;
    assert!(matches!(refused, Err(LinkError::Frame(FrameError::TooLong { .. }))), "{refused:?}");
}

#[tokio::test]
async fn a_link_that_was_cut_ends_with_an_error() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (client, mut server) = (dialled.unwrap().0, answered.unwrap().0);
    drop(client);
    assert!(server.receive::<u64>().await.is_err());
}

#[tokio::test]
async fn a_cancelled_receive_loses_nothing() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (client, server) = (dialled.unwrap().0, answered.unwrap().0);
    let (mut sender, _keep) = client.split();
    let (_keep, mut receiver) = server.split();
    let sending = async {
        for number in 0..200u64 {
            sender.send(&vec![number; 1000]).await.unwrap();
        }
    };
    let receiving = async {
        for number in 0..200u64 {
            let message = loop {
                tokio::select! {
                    biased;
                    received = receiver.receive::<Vec<u64>>() => break received.unwrap().unwrap(),
                    () = tokio::task::yield_now() => {}
                }
            };
            assert_eq!(message, vec![number; 1000]);
        }
    };
    tokio::join!(sending, receiving);
}

#[test]
fn files_that_do_not_belong_together_are_refused_at_start() {
    let (ours, theirs) = (pki("cell-1"), pki("cell-1"));
    let mut files = ours.files(Role::Node, "n1");
    files.ca = theirs.files(Role::Node, "n1").ca;
    assert!(matches!(Tls::load(&files), Err(TlsError::Untrusted { .. })));
    let mut files = ours.files(Role::Node, "n1");
    files.key = ours.files(Role::Node, "n2").key;
    assert!(matches!(Tls::load(&files), Err(TlsError::Refused { .. })));
    files.key = files.certificate.clone();
    assert!(matches!(Tls::load(&files), Err(TlsError::Unreadable { .. })));
}

#[tokio::test]
async fn a_server_that_asks_takes_clients_without_a_certificate_and_no_wrong_one() {
    let pki = pki("cell-1");
    let scheduler = pki.tls(Role::Scheduler, "1");
    let config = scheduler.server_config_asking(&[Role::Client]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let meets = async |client: Arc<rustls::ClientConfig>| {
        let dial = async {
            let tcp = TcpStream::connect(address).await.unwrap();
            let name = ServerName::IpAddress(address.ip().into());
            tokio_rustls::TlsConnector::from(client).connect(name, tcp).await.is_ok()
        };
        let answer = async {
            let (tcp, _) = listener.accept().await.unwrap();
            tokio_rustls::TlsAcceptor::from(config.clone()).accept(tcp).await.is_ok()
        };
        let (dialled, answered) = tokio::join!(dial, answer);
        dialled && answered
    };
    let ca = pki.files(Role::Scheduler, "1").ca;
    assert!(meets(Trust::load(&ca).unwrap().client_config()).await);
    assert!(meets(pki.tls(Role::Client, "alice").client_config()).await);
    assert!(!meets(pki.tls(Role::Node, "n1").client_config()).await);

    let pem = std::fs::read(&ca).unwrap();
    assert!(meets(Trust::pinned(&pem, scheduler.pin()).unwrap().client_config()).await);
    let other = Trust::pinned(&pem, Pin([0; 32]));
    assert!(matches!(other, Err(TlsError::OtherAuthority)));
}

#[tokio::test]
async fn a_revoked_certificate_opens_nothing_and_what_it_opened_ends() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "h1"), pki.tls(Role::Scheduler, "1"));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (mut at_node, mut at_scheduler) = (dialled.unwrap().0, answered.unwrap().0);
    let old = node.issued_at_ms();
    assert!(old > 0);

    let other = scheduler.clone();
    let hearing = tokio::spawn(async move { at_scheduler.receive::<u8>().await });
    other.revoke([("node/h2".to_owned(), u64::MAX), ("node/h1".to_owned(), old - 1)].into());
    at_node.send(&1_u8).await.unwrap();
    assert_eq!(hearing.await.unwrap().unwrap(), Some(1), "neither concerns it");

    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (_kept, mut at_scheduler) = (dialled.unwrap().0, answered.unwrap().0);
    let hearing = tokio::spawn(async move { at_scheduler.receive::<u8>().await });
    tokio::task::yield_now().await;
    scheduler.revoke([("node/h1".to_owned(), old)].into());
    assert!(matches!(hearing.await.unwrap(), Err(LinkError::Revoked)));
    let (dialled, answered) = meet(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    assert!(dialled.is_err() && matches!(answered, Err(LinkError::Handshake(_))));
    let (dialled, _) = meet(&scheduler, Role::Node, &node, &[Role::Scheduler]).await;
    assert!(dialled.is_err(), "nor where it is dialled");

    let renewed = loop {
        let renewed = pki.tls(Role::Node, "h1");
        if renewed.issued_at_ms() > old {
            break renewed;
        }
    };
    let (dialled, answered) = meet(&renewed, Role::Scheduler, &scheduler, &[Role::Node]).await;
    assert!(dialled.is_ok() && answered.is_ok());
}
