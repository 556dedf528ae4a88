//! Replaces the CA without a moment in which two processes of the cell distrust each other.
//!
//! ```text
//!              ca.pem       new certificates are signed by     and carry
//!  before      old          old
//!  begin       old, new     new                                new, signed by old
//!  finish      new          new
//! ```
//!
//! A process that trusts only the old CA follows the cross-signed chain in a new certificate. A
//! process with the new `ca.pem` trusts both CAs. Between the two steps, files can therefore be
//! distributed in any order.
//!
//! Guarantees: `begin` and `finish` can be repeated after an interruption at any point. Each file is
//! replaced atomically, and the key last. Until then the old CA stays in use.

use super::{
    Authority, CERTIFICATE_FILE, CROSS_FILE, KEY_FILE, PkiError, authority_params, certificates,
    files,
};
use crate::identity::{Identity, Role};
use crate::tls::TlsFiles;
use rcgen::KeyPair;
use std::path::Path;

/// Starts a rotation: creates the successor of the CA in `dir`. Both CAs are trusted until
/// [`finish`].
pub fn begin(dir: &Path) -> Result<Authority, PkiError> {
    let old = Authority::load(dir)?;
    let known = certificates(&old.trusted_pem);
    // Refuse if a CA rotation is already under way: `ca.pem` lists two CAs, and `ca.key` belongs to
    // the newer CA. If `ca.key` still belongs to the older CA, an earlier `begin` was interrupted,
    // so replace the CA that it added.
    if known.len() > 1 && known.last() == Some(&old.own_pem.as_str()) {
        return Err(PkiError::Rotating(dir.to_owned()));
    }
    let key = KeyPair::generate()?;
    let new_pem = authority_params(&old.cell, 1).self_signed(&key)?.pem();
    let cross_pem = authority_params(&old.cell, 0).signed_by(&key, &old.issuer)?.pem();
    let both = format!("{}{new_pem}", old.own_pem);
    files::replace(&dir.join(CERTIFICATE_FILE), both.as_bytes(), files::PUBLIC)?;
    files::replace(&dir.join(CROSS_FILE), cross_pem.as_bytes(), files::PUBLIC)?;
    files::replace(&dir.join(KEY_FILE), key.serialize_pem().as_bytes(), files::PRIVATE)?;
    Authority::load(dir)
}

/// Finishes a rotation: stops trusting the old CA. Every process must already have a certificate
/// from the new CA.
pub fn finish(dir: &Path) -> Result<Authority, PkiError> {
    let authority = successor(dir)?;
    files::remove(&dir.join(CROSS_FILE))?;
    files::replace(&dir.join(CERTIFICATE_FILE), authority.own_pem.as_bytes(), files::PUBLIC)?;
    Authority::load(dir)
}

/// Returns a monitor's credentials that trust only the new CA, as every process does after [`finish`].
/// Writes them to the empty directory `scratch`.
pub fn after_finish(dir: &Path, scratch: &Path) -> Result<TlsFiles, PkiError> {
    let authority = successor(dir)?.issuing_for(1);
    let identity = Identity::new(authority.cell(), Role::Monitor, "ca-rotation");
    let issued = authority.issue_files(&identity, &[], scratch, "monitor")?;
    let ca = scratch.join(CERTIFICATE_FILE);
    files::replace(&ca, authority.own_pem.as_bytes(), files::PUBLIC)?;
    Ok(TlsFiles { ca, ..issued })
}

/// Returns the new CA of a rotation that has begun.
fn successor(dir: &Path) -> Result<Authority, PkiError> {
    let authority = Authority::load(dir)?;
    if authority.trusted_pem == authority.own_pem {
        return Err(PkiError::NotRotating(dir.to_owned()));
    }
    if !certificates(&authority.trusted_pem).ends_with(&[authority.own_pem.as_str()]) {
        return Err(PkiError::CutOff(dir.to_owned()));
    }
    Ok(authority)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Tls;
    use std::fs;

    /// A process with its own copy of `ca.pem`, as on a separate machine.
    struct Machine {
        dir: tempfile::TempDir,
        role: Role,
    }

    impl Machine {
        fn new(authority: &Authority, role: Role) -> Machine {
            let machine = Machine { dir: tempfile::tempdir().unwrap(), role };
            machine.trust(authority);
            machine.certify(authority);
            machine
        }

        fn files(&self) -> TlsFiles {
            let at = |name: &str| self.dir.path().join(name);
            TlsFiles { ca: at("ca.pem"), certificate: at("own.pem"), key: at("own.key") }
        }

        fn trust(&self, authority: &Authority) {
            fs::write(self.files().ca, authority.certificate_pem()).unwrap();
        }

        fn certify(&self, authority: &Authority) {
            let identity = Identity::new(authority.cell(), self.role, "1");
            authority.issue_files(&identity, &[], self.dir.path(), "own").unwrap();
        }

        fn tls(&self) -> Tls {
            Tls::load(&self.files()).unwrap()
        }
    }

    async fn can_connect(node: &Machine, scheduler: &Machine) -> bool {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (node, scheduler) = (node.tls(), scheduler.tls());
        let accept = async {
            let (tcp, _) = listener.accept().await.unwrap();
            scheduler.accept(tcp, &[Role::Node]).await
        };
        let (dialled, accepted) = tokio::join!(node.connect(address, Role::Scheduler), accept);
        dialled.is_ok() && accepted.is_ok()
    }

    #[tokio::test]
    async fn peers_connect_throughout_rotation_and_old_ca_is_rejected_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let old = Authority::create("cell-1", dir.path()).unwrap();
        let (node, scheduler) =
            (Machine::new(&old, Role::Node), Machine::new(&old, Role::Scheduler));
        let stale_node = Machine::new(&old, Role::Node);

        let new = begin(dir.path()).unwrap();
        assert!(can_connect(&node, &scheduler).await);
        // The scheduler gets a certificate from the new CA before any peer trusts that CA.
        scheduler.certify(&new);
        assert!(can_connect(&node, &scheduler).await);
        scheduler.trust(&new);
        assert!(can_connect(&node, &scheduler).await);
        node.trust(&new);
        node.certify(&new);
        assert!(can_connect(&node, &scheduler).await);

        let last = finish(dir.path()).unwrap();
        scheduler.trust(&last);
        assert!(can_connect(&node, &scheduler).await);
        scheduler.certify(&last);
        node.trust(&last);
        assert!(can_connect(&node, &scheduler).await);
        assert!(
            !can_connect(&stale_node, &scheduler).await,
            "a certificate from the old CA must be rejected"
        );
    }

    #[test]
    fn rotation_steps_out_of_order_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        Authority::create("cell-1", dir.path()).unwrap();
        assert!(matches!(finish(dir.path()), Err(PkiError::NotRotating(_))));
        begin(dir.path()).unwrap();
        assert!(matches!(begin(dir.path()), Err(PkiError::Rotating(_))));
        finish(dir.path()).unwrap();
        begin(dir.path()).unwrap();
    }

    #[test]
    fn rotation_interrupted_before_key_write_can_be_restarted() {
        let dir = tempfile::tempdir().unwrap();
        let old = Authority::create("cell-1", dir.path()).unwrap();
        let key = fs::read(dir.path().join(KEY_FILE)).unwrap();
        begin(dir.path()).unwrap();
        fs::write(dir.path().join(KEY_FILE), key).unwrap();
        let interrupted = Authority::load(dir.path()).unwrap();
        assert_eq!(interrupted.own_pem, old.own_pem);
        assert!(matches!(finish(dir.path()), Err(PkiError::CutOff(_))));
        let new = begin(dir.path()).unwrap();
        assert_eq!(certificates(&new.trusted_pem), [old.own_pem.as_str(), new.own_pem.as_str()]);
    }
}
