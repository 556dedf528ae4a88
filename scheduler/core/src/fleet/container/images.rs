//! Image records: which endpoint sees which image, under which references, and where it is stored.
//!
//! Guarantees: a reference resolves to one image per endpoint. Recording and tagging move it from
//! the previous image. An image that its endpoint removed stays, hidden, while container VMs use
//! it. Garbage collection consults [`Fleet::needed_images`].
//!
//! Does not: store image data or check that it exists. It relies on the node that loaded the image.

use crate::fleet::admit::invalid;
use crate::fleet::names::check_reference;
use crate::fleet::{ApplyContext, Fleet, hash};
use crate::image_copies::COPIES_KEPT;
use berth_model::change::{Answer, Change};
use berth_model::command::{NewImage, RemovedImage};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::protection::ImageCopy;
use berth_model::{
    ChangedPart, ContainerVm, DatastoreId, EndpointId, Image, ImageId, Rejection, Timestamp,
    VmState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Fleet {
    pub(in crate::fleet) fn record_image(&mut self, at: ApplyContext, new: NewImage) -> Answer {
        let endpoint = at.endpoint;
        if endpoint != EndpointId::SYSTEM && !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        if !self.datastores.contains_key(&new.datastore) {
            return Err(Rejection::NoSuchDatastore(new.datastore));
        }
        for reference in &new.references {
            check_reference(reference)?;
        }
        let id = new.id;
        let before = self.images.get(&(id, endpoint)).cloned();
        if before.is_none() {
            self.check_image_quota(endpoint, new.size)?;
        }
        let was_visible = before.as_ref().is_some_and(|before| !before.removed);
        let mut after = match &before {
            Some(before) => Image { removed: false, ..Image::clone(before) },
            None => Image {
                id,
                references: BTreeSet::new(),
                config: new.config,
                document: new.document,
                size: new.size,
                layers: new.layers,
                datastores: BTreeSet::new(),
                tagged_at: Timestamp(0),
                removed: false,
                meta: at.meta(endpoint, BTreeMap::new()),
            },
        };
        let is_copy = after.datastores.insert(new.datastore);
        let part = if is_copy { ChangedPart::Datastores } else { ChangedPart::Tags };
        after.references.extend(new.references.iter().cloned());
        if before.is_some_and(|before| *before == after) {
            return Ok(Change::Nothing);
        }
        for reference in new.references {
            self.move_reference(at, reference, &after);
        }
        after.tagged_at = at.time;
        after.meta.modified = at.index;
        let kind =
            if was_visible { FleetEventKind::Updated(part) } else { FleetEventKind::Created };
        self.put_image(after);
        self.emit(at, endpoint, Subject::Image(id), kind);
        self.note_opportunity(at.index);
        if self.unknown_files(new.datastore).is_some() {
            self.forget_known_files(at);
        }
        Ok(Change::ImageRecorded { image: id })
    }

    pub(in crate::fleet) fn tag_image(
        &mut self,
        at: ApplyContext,
        id: ImageId,
        reference: String,
    ) -> Answer {
        check_reference(&reference)?;
        let mut after = self.visible_image(at.endpoint, id)?;
        if !after.references.insert(reference.clone()) {
            return Ok(Change::Nothing);
        }
        self.move_reference(at, reference, &after);
        after.tagged_at = at.time;
        after.meta.modified = at.index;
        self.put_image(after);
        self.emit_change(at, at.endpoint, Subject::Image(id), ChangedPart::Tags);
        Ok(Change::ImageTagged { image: id })
    }

    pub(in crate::fleet) fn remove_image(
        &mut self,
        at: ApplyContext,
        removed: RemovedImage,
    ) -> Answer {
        let (endpoint, id) = (at.endpoint, removed.id);
        let mut after = self.visible_image(endpoint, id)?;
        let untagged: Vec<String> =
            removed.references.into_iter().filter(|name| after.references.remove(name)).collect();
        let whole = removed.whole && after.references.is_empty();
        if let Some(service) = self.service_using_image(endpoint, id).filter(|_| whole) {
            let by = format!("service {}", service.name());
            return Err(Rejection::InUse { what: format!("image {id}"), by });
        }
        let user = self.users_of_image(id, endpoint).find(|vm| !is_being_removed(vm));
        if let Some(user) = user.filter(|_| whole && !removed.force) {
            let by = format!("container VM {}", user.name);
            return Err(Rejection::InUse { what: format!("image {id}"), by });
        }
        if untagged.is_empty() && !whole {
            return Ok(Change::Nothing);
        }
        for reference in untagged {
            self.names.references.remove(&(endpoint, reference));
        }
        after.meta.modified = at.index;
        after.removed = whole;
        self.put_image(after);
        let kind = if whole {
            FleetEventKind::Removed
        } else {
            FleetEventKind::Updated(ChangedPart::Tags)
        };
        self.emit(at, endpoint, Subject::Image(id), kind);
        if whole {
            self.forget_images(id);
        }
        Ok(Change::ImageRemoved { image: id, whole })
    }

    /// Drops an image's records that are marked as removed, once no container VM uses them.
    pub(in crate::fleet) fn forget_images(&mut self, id: ImageId) {
        let records = self.images.range((id, EndpointId::SYSTEM)..);
        let removed: Vec<EndpointId> = records
            .take_while(|((found, _), _)| *found == id)
            .filter(|(_, image)| image.removed)
            .map(|((_, owner), _)| *owner)
            .collect();
        for owner in removed {
            if !self.is_image_used(id, owner)
                && let Some(image) = self.images.remove(&(id, owner))
            {
                self.hash.take(hash::image(&image));
                self.indexes.images.remove(&(owner, id));
            }
        }
    }

    /// Records that a migration has copied the image to the datastore `to`.
    pub(in crate::fleet) fn record_image_copy(
        &mut self,
        at: ApplyContext,
        owner: EndpointId,
        id: ImageId,
        to: DatastoreId,
    ) {
        let Some(image) = self.images.get(&(id, owner)) else { return };
        let mut image = Image::clone(image);
        if image.datastores.insert(to) {
            image.meta.modified = at.index;
            self.put_image(image);
            self.emit_change(at, owner, Subject::Image(id), ChangedPart::Datastores);
        }
    }

    pub(in crate::fleet) fn add_image_copy(&mut self, at: ApplyContext, copy: ImageCopy) -> Answer {
        let ImageCopy { endpoint, image, datastore } = copy;
        if !self.datastores.contains_key(&datastore) {
            return Err(Rejection::NoSuchDatastore(datastore));
        }
        if !self.images.contains_key(&(image, endpoint)) {
            return Err(Rejection::NoSuchImage(image));
        }
        self.record_image_copy(at, endpoint, image, datastore);
        self.note_opportunity(at.index);
        if self.unknown_files(datastore).is_some() {
            self.forget_known_files(at);
        }
        Ok(Change::ImageRecorded { image })
    }

    pub(in crate::fleet) fn drop_image_copy(
        &mut self,
        at: ApplyContext,
        copy: ImageCopy,
    ) -> Answer {
        self.check_no_roll_call()?;
        let image = self.visible_image(copy.endpoint, copy.image)?;
        if self.is_image_needed(&image) || image.datastores.len() <= COPIES_KEPT {
            let rule = "it must be unused, and keep two other copies";
            return Err(invalid("image", &image.id.short(), rule));
        }
        self.forget_copies_if(at, copy.datastore, |it| ImageCopy::of(it, copy.datastore) == copy);
        Ok(Change::ImageRecorded { image: image.id })
    }

    /// Whether a container VM of any endpoint, or a service of the image's endpoint, uses the image.
    pub(crate) fn is_image_needed(&self, image: &Image) -> bool {
        self.indexes.image_users.contains_key(&image.id)
            || self.service_using_image(image.meta.endpoint, image.id).is_some()
    }

    /// Removes a permanently lost datastore from all image records. The caller has checked that
    /// every visible image has another copy.
    pub(in crate::fleet) fn forget_copies(&mut self, at: ApplyContext, datastore: DatastoreId) {
        self.forget_copies_if(at, datastore, |_| true);
    }

    pub(in crate::fleet) fn forget_copies_if(
        &mut self,
        at: ApplyContext,
        datastore: DatastoreId,
        is_gone: impl Fn(&Image) -> bool,
    ) {
        let affected =
            self.images.values().filter(|it| it.datastores.contains(&datastore) && is_gone(it));
        let affected: Vec<Arc<Image>> = affected.cloned().collect();
        for image in affected {
            let mut image = Image::clone(&image);
            image.datastores.remove(&datastore);
            image.meta.modified = at.index;
            let (id, endpoint) = (image.id, image.meta.endpoint);
            self.put_image(image);
            self.emit_change(at, endpoint, Subject::Image(id), ChangedPart::Datastores);
        }
    }

    /// Returns the images whose files must stay on a datastore: all images recorded there, and the
    /// image of every container VM.
    pub fn needed_images(&self, datastore: DatastoreId) -> BTreeSet<ImageId> {
        let recorded =
            self.images.iter().filter(|(_, image)| image.datastores.contains(&datastore));
        let used = self.indexes.image_users.keys().copied();
        let held = self.unknown_files(datastore).into_iter().flat_map(|it| &it.images).copied();
        recorded.map(|((id, _), _)| *id).chain(used).chain(held).collect()
    }

    pub(in crate::fleet) fn is_image_used(&self, id: ImageId, endpoint: EndpointId) -> bool {
        self.users_of_image(id, endpoint).next().is_some()
    }

    /// Returns a copy of an endpoint's image record, unless the endpoint has removed the image.
    fn visible_image(&self, endpoint: EndpointId, id: ImageId) -> Result<Image, Rejection> {
        let image = self.images.get(&(id, endpoint)).filter(|image| !image.removed);
        image.map(|image| Image::clone(image)).ok_or(Rejection::NoSuchImage(id))
    }

    /// Returns the container VMs that depend on `endpoint`'s record of the image: VMs of that
    /// endpoint or of the system endpoint that were created from the image.
    fn users_of_image(
        &self,
        id: ImageId,
        endpoint: EndpointId,
    ) -> impl Iterator<Item = &ContainerVm> {
        let owners = BTreeSet::from([endpoint, EndpointId::SYSTEM]);
        let vms = owners.into_iter().flat_map(|owner| self.owned_containers(owner));
        vms.filter(move |vm| vm.spec.image == id)
    }

    fn move_reference(&mut self, at: ApplyContext, reference: String, to: &Image) {
        let endpoint = to.meta.endpoint;
        let holder = self.names.references.insert((endpoint, reference.clone()), to.id);
        let Some(holder) = holder.filter(|holder| *holder != to.id) else { return };
        if let Some(image) = self.images.get(&(holder, endpoint)) {
            let mut image = Image::clone(image);
            image.references.remove(&reference);
            image.meta.modified = at.index;
            self.put_image(image);
            self.emit_change(at, endpoint, Subject::Image(holder), ChangedPart::Tags);
        }
    }

    fn put_image(&mut self, image: Image) {
        self.hash.add(hash::image(&image));
        let key = (image.id, image.meta.endpoint);
        self.indexes.images.insert((key.1, key.0));
        if let Some(before) = self.images.insert(key, Arc::new(image)) {
            self.hash.take(hash::image(&before));
        }
    }
}

fn is_being_removed(vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Removing { .. })
}
