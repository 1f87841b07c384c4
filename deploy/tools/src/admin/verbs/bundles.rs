//! Defines the `admin bundles` commands.

use crate::admin::verb::{Verb, get};

pub(super) const VERBS: &[Verb] =
    &[get("list", "/bundles", &[], "List every owned bundle and its broker (a Magnetar extension)")];
