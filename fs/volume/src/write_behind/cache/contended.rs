//! Caching in contended buckets: which requests ask for an [object lease](crate::write_behind::object_leases), and what a grant adds to
//! the cache.

use super::{MetadataCache, Name, far_object};
use crate::write_behind::object_leases::LeasedDir;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, Step};
use bytes::Bytes;

/// The kernel asks for this attribute before a file's first write.
const XATTR_CAPABILITY: &[u8] = b"security.capability";

/// An object lease that came with a response.
pub(in crate::write_behind) struct Grant {
    attr: Attr,
    /// The object's name in [`Gfid::FAR`], if the request looked that up.
    far: Option<Bytes>,
    lacks_capability: bool,
    content: Option<Bytes>,
    /// False: this mount may have changed the object since the request. The lease counts, but the response does not.
    is_current: bool,
}

impl MetadataCache {
    /// The steps to append to a request in order to lease its object; none if that is of no use. `read` goes with the lookup of a file.
    pub(in crate::write_behind) fn object_lease_steps(&self, steps: &[Step], read: Option<Step>) -> Vec<Step> {
        let [Step::Do { fop, .. } | Step::Make { fop, .. }] = steps else { return Vec::new() };
        let object = match fop {
            Fop::Lookup { parent: Gfid::FAR, name } => far_object(name),
            // An unknown name is probably in its directory's bucket.
            Fop::Lookup { parent, name } => Some(self.name(*parent, name).map_or(*parent, |name| name.gfid)),
            Fop::GetAttr { gfid } if self.since(*gfid).is_none() && self.scope.objects.dir(*gfid).is_none() => Some(*gfid),
            Fop::Create { gfid, open: true, .. } => Some(*gfid),
            _ => None,
        };
        match (object.filter(|gfid| !gfid.is_per_group() && self.scope.is_contended(gfid.bucket())), fop) {
            (None, _) => Vec::new(),
            (Some(gfid), Fop::Create { .. }) => {
                vec![Step::LeaseObject, Step::plain(Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_CAPABILITY) })]
            }
            (Some(_), Fop::Lookup { .. }) => [Step::LeaseObject].into_iter().chain(read).collect(),
            (Some(_), _) => vec![Step::LeaseObject],
        }
    }

    /// The lease in the outcomes of the `appended` steps, if it is still valid. To be called before [`Self::end`], which notes the request's
    /// own change.
    pub(in crate::write_behind) fn grant(&self, steps: &[Step], outcomes: &[Outcome], appended: &[Outcome], asked: u64) -> Option<Grant> {
        let ([step], [Ok((Reply::Attr(attr), _))], [Ok((Reply::Leased, _)), rest @ ..]) = (steps, outcomes, appended) else { return None };
        self.scope.accepts_object_lease(attr.gfid.bucket(), asked).then(|| Grant {
            attr: attr.clone(),
            far: if let Some(Fop::Lookup { parent: Gfid::FAR, name }) = step.fop() { Some(name.clone()) } else { None },
            lacks_capability: matches!(rest, [Err(Errno::ENODATA)]),
            content: if let [Ok((Reply::Payload, content))] = rest { Some(content.clone()) } else { None },
            is_current: !self.scope.objects.may_have_changed(attr.gfid, asked),
        })
    }

    /// Starts to use a lease. To be called after [`Self::end`], with the same `now`. Returns a file's content, if that came
    /// with it and is current.
    pub(in crate::write_behind) fn add_object_lease(&mut self, grant: Grant, now: Option<TimeSpec>) -> Option<(Gfid, Bytes)> {
        let Grant { attr, far, lacks_capability, content, is_current } = grant;
        self.time += 1;
        let is_current = is_current && !self.changing.contains_key(&attr.gfid);
        if attr.kind == FileKind::File {
            self.scope.objects.add_file(attr.gfid, self.time);
            if is_current {
                self.learn_attr(&attr, self.time);
                self.entry(attr.gfid).lacks.extend(lacks_capability.then_some(Bytes::from_static(XATTR_CAPABILITY)));
                return content.inspect(|_| self.accessed(attr.gfid, now)).map(|content| (attr.gfid, content));
            }
        } else if is_current {
            self.scope.objects.add_dir(LeasedDir { attr, far }, self.time);
        }
        None
    }

    /// The attributes for a path walk, if `steps` ask for those of a directory with an object lease.
    pub(in crate::write_behind) fn leased_dir(&self, steps: &[Step]) -> Option<Attr> {
        let dir = match steps {
            [Step::Do { through, .. }] if *through != Default::default() => None,
            [Step::Do { fop: Fop::GetAttr { gfid }, .. }] => self.scope.objects.dir(*gfid),
            [Step::Do { fop: Fop::Lookup { parent: Gfid::FAR, name }, .. }] => {
                self.scope.objects.dir(far_object(name)?).filter(|dir| dir.far.as_ref() == Some(name))
            }
            [Step::Do { fop: Fop::Lookup { parent, name }, .. }] => {
                self.scope.objects.dir(self.name(*parent, name).filter(Name::is_plain)?.gfid)
            }
            _ => None,
        };
        dir.map(|dir| self.shown(&dir.attr))
    }
}
