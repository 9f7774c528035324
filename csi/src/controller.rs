//! The Controller service. A volume's capacity is its quota, and a directory without one is a creation or deletion that was interrupted.

use crate::clone::{self, Cloner, Source};
use crate::id::{self, VolumeId};
use crate::pb::access_mode::Mode;
use crate::pool::Client;
use crate::quota::Quotas;
use crate::request::{self, Access, MULTI_WRITER, Map, Page, SIDECAR_PREFIX, Secret, missing, require};
use crate::{Driver, Pool, pb, signed};
use brickraft_management::speaker::Credential;
use std::ops::RangeInclusive;
use tonic::{Result, Status};

fn check_capabilities(capabilities: &[pb::VolumeCapability]) -> Result<()> {
    capabilities.iter().try_for_each(|capability| Access::parse(Some(capability)).map(drop))
}

impl Driver {
    /// The request's credential, or else the driver's.
    pub(crate) fn credential<'a>(&'a self, secret: &'a Option<Secret>) -> Option<&'a Credential> {
        secret.as_ref().map(|secret| &secret.credential).or(self.credential.as_ref())
    }

    /// The pool that a StorageClass's parameters choose.
    fn pool(&self, parameters: &Map) -> Result<&Pool> {
        if let Some(key) = parameters.keys().find(|key| *key != "volume" && !key.starts_with(SIDECAR_PREFIX)) {
            return Err(Status::invalid_argument(format!("unknown parameter {key:?}; the only one is `volume`")));
        }
        let name = parameters.get("volume").map(String::as_str);
        let pool = self.config.pools.iter().find(|pool| name.is_none_or(|name| name == pool.name));
        pool.ok_or_else(|| Status::invalid_argument(format!("volume {:?} is not among the driver's --volume", name.unwrap_or_default())))
    }

    pub(crate) fn controller_get_capabilities(&self, _: pb::Empty) -> Result<pb::ControllerGetCapabilitiesResponse> {
        use pb::controller_rpc::Type;
        let all = [
            Type::CreateDeleteVolume,
            Type::ListVolumes,
            Type::GetCapacity,
            Type::CreateDeleteSnapshot,
            Type::ListSnapshots,
            Type::CloneVolume,
            Type::ExpandVolume,
            Type::SingleNodeMultiWriter,
        ];
        let capabilities = all.map(|kind| pb::ControllerCapability { rpc: Some(pb::ControllerRpc { r#type: kind.into() }) }).into();
        Ok(pb::ControllerGetCapabilitiesResponse { capabilities })
    }

    pub(crate) fn create_volume(&self, request: pb::CreateVolumeRequest) -> Result<pb::CreateVolumeResponse> {
        require("name", &request.name)?;
        request.volume_capabilities.first().ok_or_else(|| missing("volume_capabilities"))?;
        check_capabilities(&request.volume_capabilities)?;
        if !request.mutable_parameters.is_empty() {
            return Err(Status::invalid_argument("there are no mutable parameters; remove the claim's volumeAttributesClassName"));
        }
        let sizes = request::sizes(request.capacity_range.unwrap_or_default())?;
        let id = VolumeId::for_name(self.pool(&request.parameters)?, &request.name);
        let source = request.volume_content_source.as_ref().map(|source| Source::parse(&self.config.pools, source, id.pool)).transpose()?;
        let secret = Secret::parse(&request.secrets)?;
        let _busy = self.volumes.acquire(&id.text)?;
        let bytes = self.provision(&id, source.as_ref(), &sizes, self.credential(&secret));
        let bytes = if source.is_some() { bytes.map_err(clone::retriable) } else { bytes }?;
        let is_shared = request
            .volume_capabilities
            .iter()
            .filter_map(|capability| capability.access_mode)
            .any(|access| matches!(access.mode(), Mode::MultiNodeMultiWriter | Mode::MultiNodeReaderOnly));
        let volume_context = is_shared.then(|| (MULTI_WRITER.into(), "true".into())).into_iter().collect();
        let content_source = request.volume_content_source;
        let volume = pb::Volume { capacity_bytes: signed(bytes), volume_id: id.text, volume_context, content_source };
        Ok(pb::CreateVolumeResponse { volume: Some(volume) })
    }

    /// Creates a volume unless it exists, and returns its capacity.
    fn provision(
        &self,
        id: &VolumeId<'_>,
        source: Option<&Source<'_>>,
        sizes: &RangeInclusive<u64>,
        credential: Option<&Credential>,
    ) -> Result<u64> {
        let quotas = Quotas::connect(id.pool, credential)?;
        // First, so that a caller who may not set quotas leaves no directory behind.
        quotas.enable()?;
        let client = Client::open(id.pool, credential)?;
        if let Some(source) = source {
            return Cloner { id, quotas: &quotas, client: &client, volumes: &self.volumes }.create(source, sizes);
        }
        if client.clone_record(id)?.is_some() {
            return Err(Status::already_exists(format!("{} exists as the copy of a snapshot or volume", id.text)));
        }
        client.create(id)?;
        quotas.provision(id, sizes)
    }

    pub(crate) fn delete_volume(&self, request: pb::DeleteVolumeRequest) -> Result<pb::Empty> {
        require("volume_id", &request.volume_id)?;
        let (id, name) = match (VolumeId::parse(&self.config.pools, &request.volume_id), id::provisioned_name(&request.volume_id)) {
            (Ok(id), Some(name)) => (id, name),
            (Ok(id), None) => return Err(Status::invalid_argument(format!("the driver did not create {}; delete it by hand", id.text))),
            // Its pool was taken out of the configuration. Success would leave the data behind unnoticed.
            (Err(e), Some(_)) => return Err(Status::failed_precondition(e.message())),
            (Err(_), None) => return Ok(pb::Empty {}),
        };
        let secret = Secret::parse(&request.secrets)?;
        let _busy = self.volumes.acquire(&id.text)?;
        // First, so that a caller who may not remove quotas deletes nothing.
        let quotas = Quotas::connect(id.pool, self.credential(&secret))?;
        quotas.remove(id.path())?;
        quotas.evict_writer(&id)?;
        let client = Client::open(id.pool, self.credential(&secret))?;
        // Before the files, so that a half-deleted directory is never taken for a finished clone.
        Cloner { id: &id, quotas: &quotas, client: &client, volumes: &self.volumes }.discard()?;
        client.delete(name)?;
        Ok(pb::Empty {})
    }

    pub(crate) fn controller_expand_volume(
        &self,
        request: pb::ControllerExpandVolumeRequest,
    ) -> Result<pb::ControllerExpandVolumeResponse> {
        require("volume_id", &request.volume_id)?;
        let sizes = request::sizes(request.capacity_range.ok_or_else(|| missing("capacity_range"))?)?;
        check_capabilities(request.volume_capability.as_slice())?;
        let id = VolumeId::parse(&self.config.pools, &request.volume_id)?;
        let secret = Secret::parse(&request.secrets)?;
        let _busy = self.volumes.acquire(&id.text)?;
        let quotas = Quotas::connect(id.pool, self.credential(&secret))?;
        let current = quotas.get(id.path())?.ok_or_else(|| Status::not_found(format!("{} does not exist, or has no quota", id.text)))?;
        if current > *sizes.end() {
            return Err(Status::out_of_range(format!("{} has {current} bytes, and cannot shrink", id.text)));
        }
        let bytes = current.max(*sizes.start());
        quotas.set(id.path(), bytes)?;
        Ok(pb::ControllerExpandVolumeResponse { capacity_bytes: signed(bytes), node_expansion_required: false })
    }

    pub(crate) fn validate_volume_capabilities(
        &self,
        request: pb::ValidateVolumeCapabilitiesRequest,
    ) -> Result<pb::ValidateVolumeCapabilitiesResponse> {
        let pb::ValidateVolumeCapabilitiesRequest { volume_id, volume_context, volume_capabilities, parameters, secrets } = request;
        require("volume_id", &volume_id)?;
        volume_capabilities.first().ok_or_else(|| missing("volume_capabilities"))?;
        let id = VolumeId::parse(&self.config.pools, &volume_id)?;
        Client::open(id.pool, self.credential(&Secret::parse(&secrets)?))?.require(&id)?;
        let message = match check_capabilities(&volume_capabilities).and_then(|()| self.pool(&parameters)) {
            Ok(pool) if parameters.contains_key("volume") && pool.name != id.pool.name => format!("{volume_id} is not in {}", pool.name),
            Ok(_) => String::new(),
            Err(e) => e.message().to_owned(),
        };
        let confirmed = message.is_empty().then_some(pb::Confirmed { volume_context, volume_capabilities, parameters });
        Ok(pb::ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    pub(crate) fn list_volumes(&self, request: pb::ListVolumesRequest) -> Result<pb::ListVolumesResponse> {
        let page = Page::parse(request.max_entries, &request.starting_token)?;
        let mut volumes = Vec::new();
        for pool in &self.config.pools {
            for (path, bytes) in Quotas::connect(pool, self.credential.as_ref())?.all()? {
                volumes.push(pb::Volume { capacity_bytes: signed(bytes), volume_id: format!("{}{path}", pool.name), ..Default::default() });
            }
        }
        volumes.retain(|volume| id::provisioned_name(&volume.volume_id).is_some());
        let next_token = page.select(&mut volumes, |volume| &volume.volume_id);
        Ok(pb::ListVolumesResponse {
            entries: volumes.into_iter().map(|volume| pb::ListEntry { volume: Some(volume) }).collect(),
            next_token,
        })
    }

    pub(crate) fn get_capacity(&self, request: pb::GetCapacityRequest) -> Result<pb::GetCapacityResponse> {
        let pool = self.pool(&request.parameters)?;
        // Kubernetes asks without an access mode, so only the type is checked.
        let is_block = request.volume_capabilities.iter().any(|capability| capability.block.is_some());
        let bytes = if is_block { 0 } else { Client::open(pool, self.credential.as_ref())?.free_bytes()? };
        Ok(pb::GetCapacityResponse { available_capacity: signed(bytes) })
    }
}
