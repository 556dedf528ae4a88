//! Restores and verifies backups.

use super::{BackupStore, CHUNKS_IN_FLIGHT, blocking, chunk_path, marker_path};
use crate::volumes::backups::chunks::{self, Digest};
use crate::volumes::job_client::JobClient;
use berth_model::{Bytes, EndpointId, Volume};
use berth_node_base::error_chain::with_causes;
use berth_node_hypervisor::qemu::DiskWriter;
use berth_node_hypervisor::{Extents, PIECE};
use berth_wire::keys::Key;
use futures_util::{StreamExt as _, stream};
use object_store::Error;
use object_store::path::Path;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// A job's message has room for this many damaged chunks. The node's log names all.
const NAMED_MAX: usize = 2;

#[derive(Debug, PartialEq)]
enum Fault {
    Missing,
    Corrupt,
    /// The store has the chunk but refuses to return it. Holds the error message.
    Unreadable(String),
}

/// A backup's unusable chunks, each with the offset of its first use.
type Damage = Vec<(Digest, u64, Fault)>;

enum Target<'a> {
    Nothing,
    Raw(Arc<File>),
    Disk(&'a mut DiskWriter),
}

impl BackupStore {
    /// Restores a backup into a new sparse file of the volume's size, verifying each chunk.
    pub async fn load(
        &self,
        volume: &Volume,
        backup: &str,
        raw: &std::path::Path,
        client: &JobClient,
    ) -> Result<(), String> {
        self.check_fits(volume, volume.endpoint(), backup).await?;
        let (raw, size) = (raw.to_owned(), volume.size);
        let file = blocking(move || {
            let file = File::create(raw)?;
            file.set_len(size.0)?;
            Ok(Target::Raw(Arc::new(file)))
        });
        self.read(volume.endpoint(), backup, file.await?, client).await?.map_or(Ok(()), Err)
    }

    /// Writes the intact chunks to `disk`, and describes the damage if there is any. Fails if the store
    /// may be at fault instead of the backup.
    pub(crate) async fn restore(
        &self,
        endpoint: EndpointId,
        backup: &str,
        disk: &mut DiskWriter,
        client: &JobClient,
    ) -> Result<Option<String>, String> {
        self.read(endpoint, backup, Target::Disk(disk), client).await
    }

    /// Reads a backup and checks each chunk against its digest.
    pub async fn verify(
        &self,
        endpoint: EndpointId,
        backup: &str,
        client: &JobClient,
    ) -> Result<(), String> {
        self.read(endpoint, backup, Target::Nothing, client).await?.map_or(Ok(()), Err)
    }

    pub(crate) async fn check_fits(
        &self,
        volume: &Volume,
        endpoint: EndpointId,
        backup: &str,
    ) -> Result<(), String> {
        let (needed, size) = (self.find(endpoint, backup).await?.1.volume.size, volume.size);
        if needed <= size {
            return Ok(());
        }
        let (name, needed) = (&volume.name, needed.rounded_up());
        let wanted = needed.to_string().replace(' ', "");
        Err(format!(
            "the backup needs {needed}, but the volume has {size}; run berth volume resize {name} {wanted}"
        ))
    }

    /// Reads and verifies each distinct chunk once.
    async fn read(
        &self,
        endpoint: EndpointId,
        backup: &str,
        mut target: Target<'_>,
        client: &JobClient,
    ) -> Result<Option<String>, String> {
        let (folder, manifest) = self.find(endpoint, backup).await?;
        let mut places = BTreeMap::<Digest, Vec<u64>>::new();
        for (index, digest) in manifest.chunks {
            places.entry(digest).or_default().push(index.saturating_mul(PIECE));
        }
        let mut places = Vec::from_iter(places);
        places.sort_by_key(|(_, offsets)| offsets[0]);
        let count = places.len();
        let (total, size) = (Bytes(count as u64 * PIECE), manifest.volume.size.0);
        let (folder, key) = (&folder, &manifest.key);
        let fetches = stream::iter(places).map(|(digest, offsets)| async move {
            let room = size.saturating_sub(offsets[offsets.len() - 1]);
            (digest, offsets, self.fetch(folder, digest, key.clone(), room).await)
        });
        let reading = async {
            let (mut fetched, mut damage) =
                (fetches.buffered(CHUNKS_IN_FLIGHT).enumerate(), Damage::new());
            while let Some((done, (digest, offsets, chunk))) = fetched.next().await {
                match chunk? {
                    Ok(extents) => target.write(&offsets, &extents).await?,
                    Err(fault) => {
                        tracing::warn!(chunk = %chunk_path(folder, digest), ?offsets, ?fault, "a backup is damaged");
                        damage.push((digest, offsets[0], fault));
                    }
                }
                client.report_progress(Bytes(done as u64 * PIECE), total);
            }
            let is_unreadable = |it: &(_, _, Fault)| matches!(it.2, Fault::Unreadable(_));
            match damage.len() {
                0 => Ok(None),
                lost if lost == count || damage.iter().any(is_unreadable) => {
                    Err(describe(backup, &damage))
                }
                _ => Ok(Some(describe(backup, &damage))),
            }
        };
        client.until_disconnected(reading).await
    }

    /// The outer error is a failure of the whole store.
    async fn fetch(
        &self,
        folder: &Path,
        digest: Digest,
        key: Option<Key>,
        room: u64,
    ) -> Result<Result<Extents, Fault>, String> {
        let object = match self.get(&chunk_path(folder, digest)).await {
            Ok(Some(object)) => object,
            Ok(None) => return Ok(Err(Fault::Missing)),
            // On S3, only a permission error means that this particular chunk is unreadable.
            Err(error)
                if matches!(error, Error::PermissionDenied { .. }) || self.directory.is_some() =>
            {
                return Ok(Err(Fault::Unreadable(self.describe_error(&error))));
            }
            Err(error) => return Err(self.describe_error(&error)),
        };
        let cipher = self.cipher.clone();
        let unpack = move || {
            let (packed, _) = cipher.open(&digest.to_string(), &object).ok()?;
            let content = chunks::unpack(&packed, digest, key.as_ref())?;
            (content.len() as u64 <= room).then(|| Extents::of(&content))
        };
        let extents = blocking(move || Ok(unpack())).await?;
        if extents.is_none()
            && let Err(error) = self.put(&marker_path(folder, digest), Vec::new()).await
        {
            tracing::warn!(%digest, error,
                "cannot mark a chunk as corrupt; later backups will reuse it");
        }
        Ok(extents.ok_or(Fault::Corrupt))
    }
}

impl Target<'_> {
    async fn write(&mut self, offsets: &[u64], extents: &Extents) -> Result<(), String> {
        for offset in offsets {
            for (start, data) in &extents.0 {
                let at = offset + *start as u64;
                match self {
                    Target::Nothing => {}
                    Target::Raw(file) => {
                        let (file, data) = (file.clone(), data.clone());
                        blocking(move || file.write_all_at(&data, at)).await?;
                    }
                    Target::Disk(disk) => {
                        disk.write(at, data).await.map_err(|error| with_causes(&error))?
                    }
                }
            }
        }
        Ok(())
    }
}

fn describe(backup: &str, damage: &Damage) -> String {
    let named = damage
        .iter()
        .take(NAMED_MAX)
        .map(|(digest, offset, _)| format!("chunks/{digest} at {} MiB", offset >> 20));
    let named = Vec::from_iter(named).join(", ");
    let count = |fault: Fault| damage.iter().filter(|it| it.2 == fault).count();
    let missing = match count(Fault::Missing) {
        1 => "1 chunk is missing".to_owned(),
        many => format!("{many} chunks are missing"),
    };
    let corrupt = match count(Fault::Corrupt) {
        1 => "1 is corrupt".to_owned(),
        many => format!("{many} are corrupt"),
    };
    let errors =
        Vec::from_iter(damage.iter().filter_map(|it| {
            if let Fault::Unreadable(error) = &it.2 { Some(error) } else { None }
        }));
    let unreadable = errors.first().map_or(String::new(), |error| {
        format!(
            ", {} cannot be read (restore archived objects in the bucket, or check the permissions): {error}",
            errors.len()
        )
    });
    format!("backup {backup} is damaged ({named}): {missing}, {corrupt}{unreadable}")
}
