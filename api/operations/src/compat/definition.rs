//! The released functions that take Docker's request instead of a typed definition.

use crate::containers::create::{self, Creation, ExplicitPlacement, PlannedContainer};
use crate::containers::mounting::{ImageVolumes, MountPlan};
use crate::networks::attaching;
use crate::{Context, OperationError, View};
use berth_docker_notation::Invalid;
use berth_docker_notation::container::request::CreateRequest;
use berth_model::container::NetworkMode;
use berth_model::container::definition::{NetworkDefinition, NicSelection};
use berth_model::network::Trust;
use berth_model::{ContainerId, Image};

pub mod in_attaching {
    use super::*;

    pub fn plan(
        view: &View,
        request: &CreateRequest,
        image: &Image,
        is_limited_to_one: bool,
    ) -> Result<NetworkMode, OperationError> {
        attaching::resolve(view, &request.decode()?.0.network, image, is_limited_to_one)
    }

    pub fn plan_restricted(
        view: &View,
        request: &CreateRequest,
        image: &Image,
        trust: Trust,
    ) -> Result<NetworkMode, OperationError> {
        let nics = NicSelection::Restricted(trust);
        attaching::resolve(
            view,
            &NetworkDefinition { nics, ..request.decode()?.0.network },
            image,
            false,
        )
    }
}

#[doc(hidden)]
impl MountPlan {
    pub async fn plan(
        context: &Context,
        view: &View,
        request: &CreateRequest,
        image: &Image,
        image_volumes: ImageVolumes,
    ) -> Result<MountPlan, OperationError> {
        Self::resolve(context, view, &request.decode()?.0, image, image_volumes).await
    }
}

pub mod in_create {
    use super::*;

    #[derive(Default)]
    pub struct ContainerRequest {
        pub name: Option<String>,
        pub settings: CreateRequest,
        pub document: String,
        pub platforms: Vec<String>,
        pub is_limited_to_one_network: bool,
        pub bridge_trust: Option<Trust>,
        pub image_volumes: ImageVolumes,
        pub placement: Option<ExplicitPlacement>,
    }

    pub async fn create(
        context: &Context,
        view: &View,
        request: ContainerRequest,
    ) -> Result<(ContainerId, Vec<String>), OperationError> {
        create::submit(context, view, convert(request)?).await
    }

    pub async fn plan(
        context: &Context,
        view: &View,
        request: ContainerRequest,
    ) -> Result<PlannedContainer, OperationError> {
        create::resolve(context, view, convert(request)?).await
    }

    fn convert(it: ContainerRequest) -> Result<Creation, Invalid> {
        let (mut definition, warnings) = it.settings.decode()?;
        if let Some(trust) =
            it.bridge_trust.filter(|_| definition.network.nics != NicSelection::None)
        {
            definition.network.nics = NicSelection::Restricted(trust);
        }
        Ok(Creation {
            definition,
            warnings,
            name: it.name,
            document: it.document,
            platforms: it.platforms,
            is_limited_to_one_network: it.is_limited_to_one_network,
            image_volumes: it.image_volumes,
            placement: it.placement,
        })
    }
}

pub mod in_services {
    use super::*;
    use crate::services::{PlannedService, ResolvedService, preview, store};
    use berth_docker_notation::service::request::ServiceRequest;
    use berth_model::ServiceId;
    use berth_model::image::registry::Credentials;
    use berth_model::service::Service;
    use serde_json::Value;

    pub async fn create(
        context: &Context,
        view: &View,
        spec: Value,
        credentials: Credentials,
    ) -> Result<(ServiceId, Vec<String>), OperationError> {
        let definition =
            ResolvedService::from_docker(context, view, None, ServiceRequest::read(spec)?)?;
        store(context, view, definition, None, credentials).await
    }

    pub async fn update(
        context: &Context,
        view: &View,
        service: &Service,
        version: Option<u64>,
        spec: Value,
        credentials: Credentials,
    ) -> Result<Vec<String>, OperationError> {
        let definition = ResolvedService::from_docker(
            context,
            view,
            Some(service),
            ServiceRequest::read(spec)?,
        )?;
        Ok(store(context, view, definition, version, credentials).await?.1)
    }

    pub async fn dry_run(
        context: &Context,
        view: &View,
        current: Option<&Service>,
        spec: Value,
    ) -> Result<PlannedService, OperationError> {
        let definition =
            ResolvedService::from_docker(context, view, current, ServiceRequest::read(spec)?)?;
        preview(context, view, definition).await
    }
}
