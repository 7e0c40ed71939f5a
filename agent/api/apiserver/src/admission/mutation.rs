//! The object of a request while admission changes it, and the rounds in which policies and webhooks do so.

use std::collections::BTreeSet;

use serde_json::Value;
use store::KvWrite;

use super::attributes::{AdmissionAttributes, AdmissionOperation};
use crate::request::RequestContext;

/// A request before validation: admission plugins can still change its object.
pub(crate) struct MutationRequest<'a> {
    pub context: &'a RequestContext,
    pub operation: AdmissionOperation,
    /// The object in its current state; `None` if the request deletes it.
    pub object: Option<Value>,
    pub old_object: Option<&'a Value>,
    object_gvk: Option<[&'static str; 3]>,
    /// Writes to commit in the same transaction as the object.
    pub writes: Vec<KvWrite>,
    /// The object before the first policy or webhook of this round changed it.
    object_before_round: Option<Value>,
    pub(super) rounds: ReinvocationRounds,
}

impl<'a> MutationRequest<'a> {
    pub fn new(
        context: &'a RequestContext,
        operation: AdmissionOperation,
        object: Option<Value>,
        old_object: Option<&'a Value>,
    ) -> Self {
        Self {
            context,
            operation,
            object,
            old_object,
            object_gvk: None,
            writes: Vec::new(),
            object_before_round: None,
            rounds: ReinvocationRounds::default(),
        }
    }

    /// Sets group, version and kind of the object, if they differ from the target's kind.
    pub fn with_object_gvk(self, gvk: [&'static str; 3]) -> Self {
        Self { object_gvk: Some(gvk), ..self }
    }

    pub fn attributes(&self) -> AdmissionAttributes<'_> {
        AdmissionAttributes {
            context: self.context,
            operation: self.operation,
            kind: &self.context.target.kind,
            object: self.object.as_ref(),
            old_object: self.old_object,
            object_gvk: self.object_gvk,
        }
    }

    /// Returns the object if this request creates one of this built-in kind.
    pub(super) fn created_object(&mut self, group: &str, plural: &str) -> Option<&mut Value> {
        let is_match = self.attributes().concerns(AdmissionOperation::Create, group, plural);
        self.object.as_mut().filter(|_| is_match)
    }

    /// Whether policies and webhooks may be called: not for requests that are exempt, and not after the last
    /// round.
    pub(super) fn may_call_others(&self) -> bool {
        self.rounds.completed < ReinvocationRounds::MAX_ROUNDS && !self.attributes().is_exempt()
    }

    /// Must be called before a plugin calls its policies or webhooks.
    pub(super) fn begin_round(&mut self) {
        self.rounds.begin(self.object.as_ref());
    }

    /// Replaces the object with the one that a policy or webhook returned.
    pub(super) fn replace_object(&mut self, object: Value) {
        let old_object = self.object.replace(object);
        if self.object_before_round.is_none() {
            self.object_before_round = old_object;
        }
    }

    /// Ends a round of all plugins. Returns the object before and after its policies and webhooks, if they
    /// changed it.
    pub(super) fn finish_round(&mut self) -> Option<(Value, Value)> {
        let old_object = self.object_before_round.take()?;
        let new_object = self.object.take()?;
        self.rounds.finish(&new_object);
        Some((old_object, new_object))
    }
}

/// The rounds in which mutating policies and webhooks are called. A policy or webhook with the
/// `reinvocationPolicy` `IfNeeded` is called again if others changed the object after its call.
#[derive(Debug, Default)]
pub(super) struct ReinvocationRounds {
    completed: usize,
    has_begun: bool,
    /// Policies and webhooks that were called since the last change of the object, and must be called again
    /// after the next change.
    reinvocable: BTreeSet<String>,
    /// Policies and webhooks that must be called again, because the object has changed since their last call.
    to_reinvoke: BTreeSet<String>,
    /// The object after the last round.
    last_object: Option<Value>,
}

impl ReinvocationRounds {
    const MAX_ROUNDS: usize = 2;

    /// Starts a round, unless another plugin has already started it.
    fn begin(&mut self, object: Option<&Value>) {
        if !self.has_begun && self.completed > 0 && object != self.last_object.as_ref() {
            self.to_reinvoke.append(&mut self.reinvocable);
        }
        self.has_begun = true;
    }

    fn finish(&mut self, object: &Value) {
        self.completed += 1;
        self.has_begun = false;
        self.last_object = (self.completed < Self::MAX_ROUNDS).then(|| object.clone());
    }

    /// Reports whether a policy or webhook has already changed the object.
    pub fn is_reinvocation(&self) -> bool {
        self.completed > 0
    }

    /// Whether to call this policy or webhook. The first round calls all.
    pub fn should_invoke(&mut self, id: &str) -> bool {
        self.completed == 0 || self.to_reinvoke.remove(id)
    }

    /// Records a call of a policy or webhook. `has_changed`: whether it changed the object. `is_reinvocable`:
    /// whether its `reinvocationPolicy` is `IfNeeded`.
    pub fn record_invocation(&mut self, id: String, has_changed: bool, is_reinvocable: bool) {
        if has_changed {
            self.to_reinvoke.append(&mut self.reinvocable);
        }
        if is_reinvocable {
            self.reinvocable.insert(id);
        }
    }
}
