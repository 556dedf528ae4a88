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

type LinkResult = Result<(Link, Identity), LinkError>;

/// Connects a client to a server and exchanges Hellos. The exchange is needed because a TLS 1.3
/// client learns of a rejected certificate only after the handshake.
async fn connect_pair(
    client: &Tls,
    expect: Role,
    server: &Tls,
    allow: &[Role],
) -> (LinkResult, LinkResult) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dial = async {
        let (mut link, peer) = client.connect(address, expect).await?;
        link.hello(&hello()).await?;
        Ok((link, peer))
    };
    let accept = async {
        let (tcp, _) = listener.accept().await.unwrap();
        let (mut link, peer) = server.accept(tcp, allow).await?;
        link.hello(&hello()).await?;
        Ok((link, peer))
    };
    tokio::join!(dial, accept)
}

#[tokio::test]
async fn peers_authenticate_each_other_and_exchange_messages() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (mut client, server_identity) = client_result.unwrap();
    let (mut server, client_identity) = server_result.unwrap();
    assert_eq!(&server_identity, scheduler.identity());
    assert_eq!(&client_identity, node.identity());
    client.send(&("ping".to_owned(), 7u64)).await.unwrap();
    assert_eq!(server.receive().await.unwrap(), Some(("ping".to_owned(), 7u64)));
    server.close().await.unwrap();
    assert_eq!(client.receive::<u64>().await.unwrap(), None);
}

#[tokio::test]
async fn both_ends_enable_tcp_keepalive() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    for link_result in [client_result, server_result] {
        let stream = link_result.unwrap().0.into_stream();
        let (tcp, _) = stream.get_ref();
        assert!(sockopt::socket_keepalive(tcp).unwrap());
        assert_eq!(sockopt::tcp_keepidle(tcp).unwrap(), Duration::from_secs(10));
        assert_eq!(sockopt::tcp_keepintvl(tcp).unwrap(), Duration::from_secs(5));
        assert_eq!(sockopt::tcp_keepcnt(tcp).unwrap(), 3);
    }
}

#[test]
fn certificate_is_due_for_renewal_in_last_30_days() {
    const DAY: u64 = 24 * 60 * 60 * 1000;
    let mut pki = pki("cell-1");
    pki.authority = pki.authority.issuing_for(40);
    let node = pki.tls(Role::Node, "n1");
    // Add one second, because a certificate's expiry time is truncated to whole seconds and its
    // issue time is not.
    assert_eq!((node.expires_at_ms() + 1000 - node.issued_at_ms()) / DAY, 40);
    let before = |days: u64| node.days_to_renew(node.expires_at_ms() - days * DAY);
    assert_eq!([before(30), before(29), before(0)], [None, Some(29), Some(0)]);
    assert_eq!(node.days_to_renew(node.expires_at_ms() + DAY), Some(0));
}

#[tokio::test]
async fn peer_from_another_ca_is_rejected_by_both_sides() {
    let (ours, theirs) = (pki("cell-1"), pki("cell-1"));
    let (node, scheduler) = (theirs.tls(Role::Node, "n1"), ours.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    assert!(matches!(client_result, Err(LinkError::Handshake(_))), "{client_result:?}");
    assert!(matches!(server_result, Err(LinkError::Handshake(_))), "{server_result:?}");
}

#[tokio::test]
async fn server_with_wrong_role_is_rejected_in_handshake() {
    let pki = pki("cell-1");
    let (node, switch) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Switch, "s1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &switch, &[Role::Node]).await;
    let refused = client_result.unwrap_err();
    let LinkError::Handshake(error) = &refused else { panic!("{refused:?}") };
    assert!(error.to_string().contains("WrongRole"), "{error}");
    assert!(server_result.is_err());
}

#[tokio::test]
async fn client_with_wrong_role_is_rejected() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Scheduler]).await;
    let refused = server_result.unwrap_err();
    assert!(matches!(refused, LinkError::Identity(IdentityError::WrongRole { .. })), "{refused:?}");
    assert!(client_result.is_err());
}

/// The verifier trusts the CA that issued the certificate, so only the cell name in the
/// certificate's identity can cause the rejection.
#[tokio::test]
async fn peer_from_another_cell_is_rejected_despite_same_ca() {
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
async fn client_without_certificate_is_rejected() {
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
        // The client's side of the handshake succeeds, which also shows that a standard TLS client
        // that verifies the server's IP address accepts berth's certificates.
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap()
    };
    let accept = async {
        let (tcp, _) = listener.accept().await.unwrap();
        scheduler.accept(tcp, &Role::ALL).await
    };
    let (_stream, server_result) = tokio::join!(dial, accept);
    assert!(matches!(server_result, Err(LinkError::Handshake(_))), "{server_result:?}");
}

#[tokio::test]
async fn plaintext_connection_is_rejected() {
    let pki = pki("cell-1");
    let scheduler = pki.tls(Role::Scheduler, "1");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    let server_result = scheduler.accept(accepted, &Role::ALL).await;
    assert!(matches!(server_result, Err(LinkError::Handshake(_))), "{server_result:?}");
}

#[tokio::test]
async fn oversized_message_is_rejected_by_sender_and_receiver() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (mut client, mut server) = (client_result.unwrap().0, server_result.unwrap().0);
    server.set_limit(100);
    let refused = server.send(&vec![0u8; 200]).await;
    assert!(matches!(refused, Err(LinkError::TooLong { .. })));
    client.send(&vec![0u8; 200]).await.unwrap();
    let refused = server.receive::<Vec<u8>>().await;
    assert!(matches!(refused, Err(LinkError::Frame(FrameError::TooLong { .. }))), "{refused:?}");
}

#[tokio::test]
async fn abrupt_disconnect_fails_receive() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (client, mut server) = (client_result.unwrap().0, server_result.unwrap().0);
    drop(client);
    assert!(server.receive::<u64>().await.is_err());
}

#[tokio::test]
async fn cancelled_receive_loses_no_message() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "n1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (client, server) = (client_result.unwrap().0, server_result.unwrap().0);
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
fn load_rejects_mismatched_ca_certificate_and_key() {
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
async fn optional_client_auth_accepts_no_certificate_but_rejects_wrong_role() {
    let pki = pki("cell-1");
    let scheduler = pki.tls(Role::Scheduler, "1");
    let config = scheduler.server_config_asking(&[Role::Client]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let can_connect = async |client: Arc<rustls::ClientConfig>| {
        let dial = async {
            let tcp = TcpStream::connect(address).await.unwrap();
            let name = ServerName::IpAddress(address.ip().into());
            tokio_rustls::TlsConnector::from(client).connect(name, tcp).await.is_ok()
        };
        let accept = async {
            let (tcp, _) = listener.accept().await.unwrap();
            tokio_rustls::TlsAcceptor::from(config.clone()).accept(tcp).await.is_ok()
        };
        let (client_result, server_result) = tokio::join!(dial, accept);
        client_result && server_result
    };
    let ca = pki.files(Role::Scheduler, "1").ca;
    assert!(can_connect(Trust::load(&ca).unwrap().client_config()).await);
    assert!(can_connect(pki.tls(Role::Client, "alice").client_config()).await);
    assert!(!can_connect(pki.tls(Role::Node, "n1").client_config()).await);

    let pem = std::fs::read(&ca).unwrap();
    assert!(can_connect(Trust::pinned(&pem, scheduler.pin()).unwrap().client_config()).await);
    let other = Trust::pinned(&pem, Pin([0; 32]));
    assert!(matches!(other, Err(TlsError::OtherAuthority)));
}

#[tokio::test]
async fn revocation_closes_open_links_and_rejects_new_handshakes() {
    let pki = pki("cell-1");
    let (node, scheduler) = (pki.tls(Role::Node, "h1"), pki.tls(Role::Scheduler, "1"));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (mut at_node, mut at_scheduler) = (client_result.unwrap().0, server_result.unwrap().0);
    let old = node.issued_at_ms();
    assert!(old > 0);

    let other = scheduler.clone();
    let receive_task = tokio::spawn(async move { at_scheduler.receive::<u8>().await });
    other.revoke([("node/h2".to_owned(), u64::MAX), ("node/h1".to_owned(), old - 1)].into());
    at_node.send(&1_u8).await.unwrap();
    assert_eq!(
        receive_task.await.unwrap().unwrap(),
        Some(1),
        "neither revocation applies to this link"
    );

    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    let (_kept, mut at_scheduler) = (client_result.unwrap().0, server_result.unwrap().0);
    let receive_task = tokio::spawn(async move { at_scheduler.receive::<u8>().await });
    tokio::task::yield_now().await;
    scheduler.revoke([("node/h1".to_owned(), old)].into());
    assert!(matches!(receive_task.await.unwrap(), Err(LinkError::Revoked)));
    let (client_result, server_result) =
        connect_pair(&node, Role::Scheduler, &scheduler, &[Role::Node]).await;
    assert!(client_result.is_err() && matches!(server_result, Err(LinkError::Handshake(_))));
    let (client_result, _) = connect_pair(&scheduler, Role::Node, &node, &[Role::Scheduler]).await;
    assert!(client_result.is_err(), "a revoked peer is also rejected on outgoing connections");

    let renewed = loop {
        let renewed = pki.tls(Role::Node, "h1");
        if renewed.issued_at_ms() > old {
            break renewed;
        }
    };
    let (client_result, server_result) =
        connect_pair(&renewed, Role::Scheduler, &scheduler, &[Role::Node]).await;
    assert!(client_result.is_ok() && server_result.is_ok());
}

/// Writes a self-signed certificate that is valid from the year `start` until 2100, and returns it.
fn public_files(pki: &Pki, start: i32, names: &[&str]) -> (PathBuf, PathBuf, String) {
    let mut parameters =
        rcgen::CertificateParams::new(Vec::from_iter(names.iter().map(|it| it.to_string())))
            .unwrap();
    (parameters.not_before, parameters.not_after) =
        (rcgen::date_time_ymd(start, 1, 1), rcgen::date_time_ymd(2100, 1, 1));
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = parameters.self_signed(&key).unwrap().pem();
    let files = ["public.pem", "public.key"].map(|it| pki.dir.path().join(it));
    files
        .iter()
        .zip([&pem, &key.serialize_pem()])
        .for_each(|(file, text)| std::fs::write(file, text).unwrap());
    let [certificate, key] = files;
    (certificate, key, pem)
}

async fn accepts(trust: &Trust, name: &'static str, server: &Tls) -> bool {
    let (near, far) = tokio::io::duplex(1 << 16);
    let acceptor = tokio_rustls::TlsAcceptor::from(server.server_config_asking(&[]).unwrap());
    let connector = tokio_rustls::TlsConnector::from(trust.client_config());
    tokio::join!(connector.connect(name.try_into().unwrap(), near), acceptor.accept(far)).0.is_ok()
}

#[tokio::test]
async fn public_certificate_serves_its_names_but_not_the_clients_of_the_cells_ca() {
    let pki = pki("cell-1");
    let identity = Identity::new("cell-1", Role::Scheduler, "1");
    let files =
        pki.authority.issue_files(&identity, &["s1.a.example"], pki.dir.path(), "own").unwrap();
    let (server, (certificate, key, pem)) =
        (Tls::load(&files).unwrap(), public_files(&pki, 2020, &["*.a.example", "b.example"]));
    assert!(server.load_public_certificate(&certificate, &key).unwrap());
    let ca = server.authorities_pem();
    let [public, docker] = [&pem[..], ca].map(|it| Trust::by_name(&[Some(it)], None).unwrap());
    for (name, is_public) in [("x.a.example", true), ("B.example", true), ("s1.a.example", false)] {
        assert_eq!(
            (accepts(&public, name, &server).await, accepts(&docker, name, &server).await),
            (is_public, !is_public)
        );
        assert!(accepts(&Trust::of_cell(ca).unwrap(), name, &server).await);
    }

    let end_ms = 4_102_444_800_000;
    let problems =
        [end_ms / 2, end_ms - 1000, end_ms + 1000].map(|it| server.public_certificate_problem(it));
    assert_eq!(
        problems.each_ref().map(Option::as_deref),
        [None, Some("it expires soon"), Some("it has expired")]
    );
    assert!(server.load_public_certificate(&certificate, &files.key).is_err());
    assert!(accepts(&public, "b.example", &server).await);
    assert!(
        server.public_certificate_problem(end_ms / 2).unwrap().contains("does not match its key")
    );
    for (start, name, reason) in
        [(2099, "*.example", "not valid now"), (2020, "c.example", "lacks the name b.example")]
    {
        public_files(&pki, start, &["*.a.example", name]);
        assert!(
            server
                .load_public_certificate(&certificate, &key)
                .unwrap_err()
                .to_string()
                .contains(reason)
        );
        assert!(accepts(&public, "b.example", &server).await);
    }
    public_files(&pki, 2020, &["*.a.example", "*.example"]);
    assert!(server.load_public_certificate(&certificate, &key).unwrap());
    assert_eq!(server.public_certificate_problem(end_ms / 2), None);
}

#[tokio::test]
async fn trusted_public_certificate_is_not_replaced_by_an_untrusted_one() {
    let pki = pki("cell-1");
    let identity = Identity::new("cell-1", Role::Scheduler, "1");
    let files = pki.authority.issue_files(&identity, &[], pki.dir.path(), "own").unwrap();
    let (server, mut roots) = (Tls::load(&files).unwrap(), rustls::RootCertStore::empty());
    let (certificate, key, pem) = public_files(&pki, 2020, &["a.example"]);
    roots.add_parsable_certificates(read_certificates(&certificate).unwrap());
    assert!(server.load_public_trusting(&certificate, &key, || roots.clone()).unwrap());

    public_files(&pki, 2020, &["a.example"]);
    assert!(server.load_public_trusting(&certificate, &key, || roots.clone()).is_err());
    let problem = server.public_certificate_problem(2_000_000_000_000).unwrap();
    assert!(problem.contains("does not lead to a CA that this machine trusts"), "{problem}");
    assert!(accepts(&Trust::by_name(&[Some(&pem)], None).unwrap(), "a.example", &server).await);

    roots.add_parsable_certificates(read_certificates(&certificate).unwrap());
    assert!(server.load_public_trusting(&certificate, &key, || roots.clone()).unwrap());
}
