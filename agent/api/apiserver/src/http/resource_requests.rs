//! Answers requests for the objects of all kinds: reads their bodies, calls their verb, and encodes the
//! result.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use resources::{KindDescriptor, Subresource};
use serde_json::{Value, json};

use super::RequestHandler;
use super::audit::AuditTrail;
use super::client_limits::{ComponentRequest, REQUEST_BYTES, RequestWork, admit_with_body};
use super::encoding::node_projection::NodeProjection;
use super::encoding::raw_list::RawList;
use super::encoding::request_body;
use super::encoding::response_format::ResponseFormat;
use super::encoding::responses::add_warning_headers;
use super::encoding::watch_response::watch_response;
use super::encoding::websocket;
use super::request_options::{read_patch_options, read_write_options};
use crate::authorization::{AuthorizationDecision, RequestAttributes, User, authorize};
use crate::object::{metadata_mut, str_at};
use crate::request::{QueryParams, RequestAccount, RequestContext, ResourceTarget, record_change};
use crate::status::{Result, Status, created_status};
use crate::verbs::{
    DeleteOptions, PatchType, RecordList, SelectionPredicate, check_fields, check_object_identity,
    report_unknown_fields,
};

/// Returns the warning for a new object of a kind that no controller handles.
fn no_controller_warning(kind: &KindDescriptor) -> Option<String> {
    let text =
        || format!("{} are stored, but no controller in this cluster handles them", kind.group_resource());
    kind.no_controller.then(text)
}

/// Whether a request reads the log of a node's agent through the kubelet's port, and nothing else.
fn is_agent_log_request(target: &ResourceTarget, request: &Request<Body>) -> bool {
    let node = request.uri().path().strip_prefix("/api/v1/nodes/");
    let node = node.and_then(|rest| rest.strip_suffix("/proxy/logs/bramble"));
    // A name with a colon selects another port.
    request.method() == Method::GET && node == Some(target.name()) && !target.name().contains(':')
}

/// Whether another server answers a request. Its body is then streamed, and has no limit.
fn is_forwarded(target: &ResourceTarget) -> bool {
    target.kind.aggregated.is_some()
        || matches!(target.subresource(), "attach" | "exec" | "log" | "portforward" | "proxy")
}

impl RequestHandler {
    /// Authorizes a request for a resource, and answers it.
    pub(super) async fn serve_resource(
        &self,
        user: User,
        target: ResourceTarget,
        query: QueryParams,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let verb = authorization_verb(request.method(), &target, &query)?;
        // A field selector for a single name is authorized like a request for that object, so `resourceNames`
        // in roles apply.
        let selected_name = match target.name {
            None if verb == "list" || verb == "watch" => {
                match SelectionPredicate::from_query(&target.kind, &query) {
                    // The selectable fields of aggregated APIs are not known here.
                    Err(_) if target.kind.aggregated.is_some() => None,
                    selection => selection?.required_name(),
                }
            }
            _ => None,
        };
        let mut attributes = RequestAttributes {
            verb,
            group: &target.kind.group,
            plural: &target.kind.plural,
            subresource: target.subresource(),
            // A namespace counts as an object in itself, so that roles in it can allow access to it.
            namespace: match &target.namespace {
                Some(namespace) => namespace,
                None if target.kind.plural == "namespaces" => target.name(),
                None => "",
            },
            name: target.name.as_deref().or(selected_name.as_deref()).unwrap_or_default(),
            path: "",
        };
        // `nodes/proxy` also allows commands in all containers, so the kubelet's own permission for logs is enough.
        if is_agent_log_request(&target, &request)
            && matches!(authorize(&user, &attributes, &*self.storage), AuthorizationDecision::Deny(_))
        {
            attributes.subresource = "log";
        }
        let trail = AuditTrail::from_request(&request);
        // The leader's own kubelet runs requests in its tasks. A watch that the kubelet stops polling would keep its turn.
        let turn = match request.extensions().get::<ComponentRequest>() {
            Some(_) => None,
            None => self.node_authorizations.wait_for_turn(&user, &target).await?,
        };
        self.authorize(&user, &attributes, &trail)?;
        drop(turn);
        let request = if is_forwarded(&target) {
            RequestAccount::current().wait_for_admission(REQUEST_BYTES).await?;
            request
        } else {
            let work = RequestWork::estimate(verb, &target, &self.storage);
            admit_with_body(request, work, self.config.max_body_bytes).await?
        };
        if target.kind.aggregated.is_some() {
            let api = self.storage.remote_api_service(&target.kind.group, &target.kind.version);
            let api = api.ok_or_else(Status::unknown_resource)?;
            return self.api_services.forward(&user, &api, request).await.inspect(|_| record_change());
        }
        let projection = NodeProjection::for_request(&user, &target, &query, &attributes, &*self.storage)?;
        let mut context = RequestContext::new(user, verb, target, query, trail.annotations());
        let response = if context.target.subresource.is_some() {
            self.serve_subresource(&mut context, request).await?
        } else {
            self.serve_verb(&mut context, request, projection).await?
        };
        let response = add_warning_headers(response, &context.take_warnings());
        Ok(add_warning_headers(response, context.target.kind.deprecation_warning.as_slice()))
    }

    /// Handles the verbs on objects and collections.
    async fn serve_verb(
        &self,
        context: &mut RequestContext,
        request: Request<Body>,
        projection: Option<NodeProjection>,
    ) -> Result<Response<Body>> {
        let kind = context.target.kind.clone();
        let format = ResponseFormat::negotiate_for_resource(context, request.headers())?;
        match context.verb {
            verb if !kind.verbs().contains(&verb) => Err(Status::method_not_allowed()),
            "get" if kind.computed => {
                let object = self.computed_resources.get(&context.target).await?;
                Ok(format.value_response(StatusCode::OK, &format.convert_object(&kind, object, true)))
            }
            "list" if kind.computed => {
                let items = self.computed_resources.list(context).await?;
                Ok(format.value_response(StatusCode::OK, &format.convert_list(&kind, items, json!({}))))
            }
            "get" => {
                let mut record = self.verbs.get_record(&context.target).await?;
                if let Some(projection) = projection {
                    projection.reduce_record(&mut record)?;
                }
                format.record_response(&kind, &record)
            }
            "list" => {
                let mut list = self.verbs.list(context).await?;
                if let Some(projection) = projection {
                    projection.reduce_records(&mut list.records).await?;
                }
                let metadata = list.metadata();
                list_response(&kind, list, metadata, &format).await
            }
            "watch" => {
                let watch =
                    watch_response(&self.verbs, context, format, projection, self.is_leader.clone()).await?;
                websocket::upgrade_watch(request, watch).await
            }
            "create" => {
                read_write_options(context, request.headers())?;
                let (mut object, duplicates) = self.read_object(request, &kind).await?;
                check_object_identity(&context.target, &mut object)?;
                check_fields(context, &mut object, duplicates)?;
                let created_object = self.verbs.create(context, object).await?;
                context.add_warnings(no_controller_warning(&kind));
                format.created_response(&kind, created_object)
            }
            "update" | "patch" => self.update_or_patch(context, request, &format).await,
            "delete" => {
                let (body, _) = self.read_body(request).await?;
                let options = DeleteOptions::read(&body, context)?;
                let result = self.verbs.delete(context, &options).await?;
                let code = options.response_code(&kind, &result);
                // The result is the object if it still exists, else a Status.
                let is_status = str_at(&result, "/kind") == "Status";
                let result = if is_status { result } else { format.convert_object(&kind, result, true) };
                Ok(format.value_response(code, &result))
            }
            _ => {
                let (body, _) = self.read_body(request).await?;
                let options = DeleteOptions::read(&body, context)?;
                let (list, metadata) = self.verbs.delete_collection(context, &options).await?;
                list_response(&kind, list, metadata, &format).await
            }
        }
    }

    async fn serve_subresource(
        &self,
        context: &mut RequestContext,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let kind = context.target.kind.clone();
        let served_subresource =
            kind.subresources.iter().find(|s| s.path_segment() == context.target.subresource());
        let subresource = *served_subresource.ok_or_else(Status::unknown_resource)?;
        match subresource {
            Subresource::Log | Subresource::Exec | Subresource::Attach | Subresource::PortForward => {
                let response = self.kubelet_proxy.forward_pod_request(context, subresource, request).await;
                return response.inspect(|_| record_change());
            }
            Subresource::Proxy => {
                RequestAccount::current().begin_external_call()?;
                return self.backend_proxy.forward(context, request).await.inspect(|_| record_change());
            }
            _ => {}
        }
        let format = ResponseFormat::negotiate_for_resource(context, request.headers())?;
        match (subresource, request.method().clone()) {
            (
                Subresource::Status
                | Subresource::Approval
                | Subresource::EphemeralContainers
                | Subresource::Resize,
                method,
            ) => match method {
                Method::GET => format.record_response(&kind, &self.verbs.get_record(&context.target).await?),
                Method::PUT | Method::PATCH => self.update_or_patch(context, request, &format).await,
                _ => Err(Status::method_not_allowed()),
            },
            (Subresource::Scale, Method::GET) => {
                Ok(format.value_response(StatusCode::OK, &self.verbs.get_scale(&context.target).await?))
            }
            (Subresource::Scale, Method::PUT) => {
                read_write_options(context, request.headers())?;
                let (new_scale, _) = self.read_body(request).await?;
                let scale = self.verbs.update_scale(context, |_| Ok(new_scale.clone())).await?;
                Ok(format.value_response(StatusCode::OK, &scale))
            }
            (Subresource::Scale, Method::PATCH) => {
                let patch_type = PatchType::from_media_type(&request_body::media_type(request.headers()))?;
                read_write_options(context, request.headers())?;
                read_patch_options(context, patch_type)?;
                let (patch, _) = self.read_patch(request).await?;
                let change = |old: &Value| patch_type.apply_to(&kind, old, &patch);
                Ok(format.value_response(StatusCode::OK, &self.verbs.update_scale(context, change).await?))
            }
            (Subresource::Binding, Method::POST) => {
                context.dry_run = context.query.is_dry_run()?;
                let (binding, _) = self.read_body(request).await?;
                self.verbs.bind_pod(context, binding).await?;
                Ok(format.value_response(StatusCode::CREATED, &created_status()))
            }
            (Subresource::Eviction, Method::POST) => {
                context.dry_run = context.query.is_dry_run()?;
                let (eviction, _) = self.read_body(request).await?;
                self.verbs.evict(context, eviction).await?;
                Ok(format.value_response(StatusCode::CREATED, &created_status()))
            }
            (Subresource::Token, Method::POST) => {
                context.dry_run = context.query.is_dry_run()?;
                let (token_request, _) = self.read_body(request).await?;
                let created_token = self.verbs.create_token(context, token_request).await?;
                Ok(format.value_response(StatusCode::CREATED, &created_token))
            }
            (Subresource::Finalize, Method::PUT) => {
                read_write_options(context, request.headers())?;
                let (namespace, _) = self.read_body(request).await?;
                let updated_namespace = self.verbs.finalize_namespace(context, &namespace).await?;
                Ok(format.value_response(StatusCode::OK, &updated_namespace))
            }
            _ => Err(Status::method_not_allowed()),
        }
    }

    /// Updates or patches an object, or the part of it that the subresource selects.
    async fn update_or_patch(
        &self,
        context: &mut RequestContext,
        request: Request<Body>,
        format: &ResponseFormat,
    ) -> Result<Response<Body>> {
        read_write_options(context, request.headers())?;
        let kind = context.target.kind.clone();
        let (is_created, object) = if request.method() == Method::PATCH {
            let patch_type = PatchType::from_media_type(&request_body::media_type(request.headers()))?;
            read_patch_options(context, patch_type)?;
            let (patch, duplicates) = self.read_patch(request).await?;
            if patch_type == PatchType::Apply {
                report_unknown_fields(context, duplicates)?;
                self.verbs.apply(context, patch).await?
            } else {
                (false, self.verbs.patch(context, patch_type, &patch).await?)
            }
        } else {
            let trail = AuditTrail::from_request(&request);
            let (mut object, duplicates) = self.read_object(request, &kind).await?;
            check_object_identity(&context.target, &mut object)?;
            check_fields(context, &mut object, duplicates)?;
            let (namespace, name) = (context.target.namespace.as_deref(), context.target.name());
            let is_missing = || self.storage.get_record(&kind, namespace, name).is_err();
            if context.target.subresource.is_none() && kind.allows_create_on_update() && is_missing() {
                self.authorize(&context.user, &create_attributes(&context.target), &trail)?;
                metadata_mut(&mut object).remove("resourceVersion");
                (true, self.verbs.create(context, object).await?.object)
            } else {
                (false, self.verbs.update(context, object).await?)
            }
        };
        if is_created {
            context.add_warnings(no_controller_warning(&kind));
        }
        let code = if is_created { StatusCode::CREATED } else { StatusCode::OK };
        Ok(format.value_response(code, &format.convert_object(&kind, object, true)))
    }

    /// Reads and decodes a body; an empty one is `null`. Also returns its duplicate fields.
    pub(super) async fn read_body(&self, request: Request<Body>) -> Result<(Value, Vec<String>)> {
        self.read_and_decode(request, |status| status).await
    }

    /// Same as `read_body` for an object of this kind, which a syntax error names.
    async fn read_object(
        &self,
        request: Request<Body>,
        kind: &KindDescriptor,
    ) -> Result<(Value, Vec<String>)> {
        let name_kind = |mut status: Status| {
            if status.code == StatusCode::BAD_REQUEST {
                status.message = format!(
                    "the object provided is unrecognized (must be of type {}): {}",
                    kind.kind, status.message
                );
            }
            status
        };
        self.read_and_decode(request, name_kind).await
    }

    async fn read_and_decode(
        &self,
        request: Request<Body>,
        map_decode_error: impl FnOnce(Status) -> Status,
    ) -> Result<(Value, Vec<String>)> {
        let trail = AuditTrail::from_request(&request);
        let (media_type, bytes) = self.read_body_bytes(request).await?;
        if bytes.is_empty() {
            return Ok((Value::Null, Vec::new()));
        }
        let decoded_body = request_body::decode_body(&media_type, &bytes, self.config.max_body_bytes)
            .map_err(map_decode_error)?;
        trail.record_request_object(&decoded_body.0);
        Ok(decoded_body)
    }

    /// Reads and decodes a patch. It is JSON, or for an apply also YAML.
    async fn read_patch(&self, request: Request<Body>) -> Result<(Value, Vec<String>)> {
        let trail = AuditTrail::from_request(&request);
        let (media_type, bytes) = self.read_body_bytes(request).await?;
        let decoded_body = request_body::decode_patch(&media_type, &bytes, self.config.max_body_bytes)?;
        trail.record_request_object(&decoded_body.0);
        Ok(decoded_body)
    }

    /// `admit_with_body` has already received the body, and checked its size.
    async fn read_body_bytes(&self, request: Request<Body>) -> Result<(String, Bytes)> {
        let media_type = request_body::media_type(request.headers());
        let bytes = axum::body::to_bytes(request.into_body(), self.config.max_body_bytes).await;
        Ok((media_type, bytes.map_err(Status::internal_error)?))
    }
}

/// Returns the permission that an update needs if it creates the object.
fn create_attributes(target: &ResourceTarget) -> RequestAttributes<'_> {
    RequestAttributes {
        verb: "create",
        group: &target.kind.group,
        plural: &target.kind.plural,
        namespace: target.namespace.as_deref().unwrap_or_default(),
        name: target.name(),
        ..RequestAttributes::default()
    }
}

/// Returns the verb that roles must allow for this request.
fn authorization_verb(method: &Method, target: &ResourceTarget, query: &QueryParams) -> Result<&'static str> {
    let (has_name, subresource) = (target.name.is_some(), target.subresource.as_deref());
    // Without a namespace, namespaced objects can be listed and watched, but not created or deleted.
    let creates_or_deletes = *method == Method::POST || *method == Method::DELETE;
    if creates_or_deletes && target.kind.namespaced && target.namespace.is_none() {
        return Err(Status::method_not_allowed());
    }
    Ok(match *method {
        // Streams into a pod always need the permission `create`, even if GET opens them.
        Method::GET | Method::POST if matches!(subresource, Some("exec" | "attach" | "portforward")) => {
            "create"
        }
        Method::GET | Method::HEAD if query.get_bool("watch") && subresource.is_none() => "watch",
        Method::GET | Method::HEAD if has_name => "get",
        Method::GET | Method::HEAD => "list",
        Method::POST if !has_name || subresource.is_some() => "create",
        Method::PUT if has_name => "update",
        Method::PATCH if has_name => "patch",
        // A proxied server or an aggregated API decides itself what DELETE means.
        Method::DELETE if has_name && (subresource == Some("proxy") || target.kind.aggregated.is_some()) => {
            "delete"
        }
        Method::OPTIONS if subresource == Some("proxy") => "",
        Method::DELETE if subresource.is_some() => return Err(Status::method_not_allowed()),
        Method::DELETE if has_name => "delete",
        Method::DELETE => "deletecollection",
        _ => return Err(Status::method_not_allowed()),
    })
}

async fn list_response(
    kind: &Arc<KindDescriptor>,
    list: RecordList,
    metadata: Value,
    format: &ResponseFormat,
) -> Result<Response<Body>> {
    if list.records.is_empty() && !format.is_compact() {
        return Ok(format.value_response(StatusCode::OK, &format.convert_list(kind, Vec::new(), metadata)));
    }
    RawList::new(kind, list.records, metadata, format).await?.into_response(format).await
}
