//! Descriptors that pass between the processes of a mount: one message on a Unix socket, with a byte for the role of each.

use anyhow::{Context, Result, ensure};
use rustix::net::{self, AddressFamily, RecvAncillaryMessage, RecvFlags, SendAncillaryMessage, SendFlags, SocketFlags, SocketType};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const DESCRIPTORS_MAX: usize = 16;

/// What a descriptor is for.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(super) enum Role {
    /// /dev/fuse.
    Device = b'd',
    Journal = b'j',
    RingMemory = b'r',
    /// The program that wrote the journal.
    Program = b'p',
    /// A socket to the supervisor.
    Supervisor = b's',
    /// A socket to the `brickraft remount` that waits for the new program.
    Requester = b'c',
}

/// Descriptors by role. Unknown roles are kept, because a supervisor may be older than the program that it restarts.
#[derive(Debug, Default)]
pub(super) struct Descriptors(Vec<(u8, OwnedFd)>);

pub(super) fn socket_pair() -> Result<(OwnedFd, OwnedFd)> {
    net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).context("create a socket pair")
}

impl Descriptors {
    /// Duplicates those that are present.
    pub(super) fn of(all: &[(Role, Option<BorrowedFd<'_>>)]) -> Result<Self> {
        let mut descriptors = Self::default();
        for (role, fd) in all.iter().filter_map(|(role, fd)| Some((*role, (*fd)?))) {
            descriptors.add(role, fd.try_clone_to_owned().context("duplicate a descriptor")?);
        }
        Ok(descriptors)
    }

    pub(super) fn add(&mut self, role: Role, fd: OwnedFd) {
        self.0.push((role as u8, fd));
    }

    pub(super) fn get(&self, role: Role) -> Option<BorrowedFd<'_>> {
        self.0.iter().find(|(has, _)| *has == role as u8).map(|(_, fd)| fd.as_fd())
    }

    pub(super) fn take(&mut self, role: Role) -> Option<OwnedFd> {
        self.0.iter().position(|(has, _)| *has == role as u8).map(|at| self.0.remove(at).1)
    }

    pub(super) fn send(&self, socket: impl AsFd) -> Result<()> {
        let (roles, fds): (Vec<u8>, Vec<_>) = self.0.iter().map(|(role, fd)| (*role, fd.as_fd())).unzip();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = net::SendAncillaryBuffer::new(&mut space);
        ensure!(control.push(SendAncillaryMessage::ScmRights(&fds)), "more than {DESCRIPTORS_MAX} descriptors");
        net::sendmsg(socket, &[IoSlice::new(&roles)], &mut control, SendFlags::NOSIGNAL).map(drop).context("send the mount's descriptors")
    }

    /// A socket that holds them, as the standard input of `brickraft mount --inherit`.
    pub(super) fn as_input(&self) -> Result<OwnedFd> {
        let (sender, receiver) = socket_pair()?;
        self.send(sender).map(|()| receiver)
    }

    /// Takes the next message, without waiting.
    pub(super) fn receive(socket: impl AsFd) -> Result<Self> {
        let (mut roles, mut space) = ([0; DESCRIPTORS_MAX], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))]);
        let mut control = net::RecvAncillaryBuffer::new(&mut space);
        let count =
            net::recvmsg(socket, &mut [IoSliceMut::new(&mut roles)], &mut control, RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC)?.bytes;
        let fds = control.drain().filter_map(|message| if let RecvAncillaryMessage::ScmRights(fds) = message { Some(fds) } else { None });
        let all: Vec<_> = roles.into_iter().zip(fds.flatten()).collect();
        ensure!(count > 0 && all.len() == count, "descriptors are missing");
        Ok(Self(all))
    }
}
