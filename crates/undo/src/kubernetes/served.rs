//! Converts the objects that the API server stores in a version that it does not serve.
//!
//! The rules are those of `pkg/apis/apiextensions/v1/conversion.go` in `k8s.io/apiextensions-apiserver`.

use serde_json::{Map, Value, json};

/// What v1beta1 keeps once for all versions of a definition if they agree, and its name in each version.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

/// Leaves an object of any other version as it is.
pub(crate) fn convert(object: &mut Value) {
    match object["apiVersion"].as_str() {
        // An APIService has the same fields in both versions.
        Some("apiregistration.k8s.io/v1beta1") => object["apiVersion"] = "apiregistration.k8s.io/v1".into(),
        Some("apiextensions.k8s.io/v1beta1") => {
            let Some(Value::Object(spec)) = object.get_mut("spec") else { return };
            convert_definition(spec);
            object["apiVersion"] = "apiextensions.k8s.io/v1".into();
        }
        _ => {}
    }
}

/// Rewrites the `spec` of a CustomResourceDefinition from v1beta1 to v1.
fn convert_definition(spec: &mut Map<String, Value>) {
    if let Some(name) = spec.shift_remove("version") {
        spec.entry("versions").or_insert(json!([{ "name": name, "served": true, "storage": true }]));
    }

    for (shared_name, name_in_version) in SHARED_FIELDS {
        let Some(shared) = spec.shift_remove(shared_name) else { continue };
        for version in objects_in(spec, "versions") {
            version.insert(name_in_version.to_owned(), shared.clone());
        }
    }

    for version in objects_in(spec, "versions") {
        for column in objects_in(version, "additionalPrinterColumns") {
            if let Some(path) = column.shift_remove("JSONPath") {
                column.insert("jsonPath".to_owned(), path);
            }
        }
    }

    if let Some(Value::Object(conversion)) = spec.get_mut("conversion") {
        nest_webhook(conversion);
    }

    // The default is true in v1beta1, and false in v1.
    let keeps_unknown_fields = spec.shift_remove("preserveUnknownFields") != Some(Value::Bool(false));
    if keeps_unknown_fields {
        spec.insert("preserveUnknownFields".to_owned(), true.into());
    }
}

fn nest_webhook(conversion: &mut Map<String, Value>) {
    let mut webhook = Map::new();
    if let Some(client) = conversion.shift_remove("webhookClientConfig") {
        webhook.insert("clientConfig".to_owned(), client);
    }
    webhook.extend(conversion.shift_remove_entry("conversionReviewVersions"));

    if !webhook.is_empty() {
        conversion.insert("webhook".to_owned(), webhook.into());
    }
}

/// The objects in the list that `parent` has under `name`.
fn objects_in<'a>(parent: &'a mut Map<String, Value>, name: &str) -> Vec<&'a mut Map<String, Value>> {
    let Some(Value::Array(items)) = parent.get_mut(name) else { return vec![] };
    items.iter_mut().filter_map(Value::as_object_mut).collect()
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::manifest;
    use serde_json::{Value, json};

    fn served(group: &str, spec: Value) -> Value {
        let stored = json!({ "apiVersion": format!("{group}/v1beta1"), "kind": "K", "metadata": {}, "spec": spec });
        manifest(stored.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn each_version_of_a_definition_gets_what_they_share() {
        let stored = json!({
            "version": "v1",
            "validation": { "openAPIV3Schema": { "type": "object" } },
            "subresources": { "status": {} },
            "selectableFields": [{ "jsonPath": ".a" }],
            "versions": [{ "name": "v1", "additionalPrinterColumns": [{ "JSONPath": ".b" }] }, { "name": "v2" }],
            "conversion": { "webhookClientConfig": { "url": "u" }, "conversionReviewVersions": ["v1"] },
            "preserveUnknownFields": false,
        });
        let version = |name: &str| {
            json!({
                "name": name,
                "schema": { "openAPIV3Schema": { "type": "object" } },
                "subresources": { "status": {} },
                "selectableFields": [{ "jsonPath": ".a" }],
            })
        };
        let mut expected = json!({
            "versions": [version("v1"), version("v2")],
            "conversion": { "webhook": { "clientConfig": { "url": "u" }, "conversionReviewVersions": ["v1"] } },
        });
        expected["versions"][0]["additionalPrinterColumns"] = json!([{ "jsonPath": ".b" }]);

        let object = served("apiextensions.k8s.io", stored);
        assert_eq!(object["apiVersion"], "apiextensions.k8s.io/v1");
        assert_eq!(object["spec"], expected);
    }

    #[test]
    fn a_definition_keeps_the_defaults_of_v1beta1() {
        let stored = json!({ "version": "v1", "additionalPrinterColumns": [{ "JSONPath": ".a" }] });
        let columns = json!([{ "jsonPath": ".a" }]);
        let expected = json!({
            "versions": [{ "name": "v1", "served": true, "storage": true, "additionalPrinterColumns": columns }],
            "preserveUnknownFields": true,
        });
        assert_eq!(served("apiextensions.k8s.io", stored)["spec"], expected);
    }

    #[test]
    fn only_unserved_versions_change() {
        assert_eq!(served("apiregistration.k8s.io", json!({}))["apiVersion"], "apiregistration.k8s.io/v1");
        assert_eq!(served("example.com", json!({}))["apiVersion"], "example.com/v1beta1");
    }
}
