# The kinds of the Helm controller, with the fields that k3s has.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: helmcharts.helm.cattle.io
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {kind: HelmChart, listKind: HelmChartList, plural: helmcharts, singular: helmchart, shortNames: [hc]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Repo, type: string, jsonPath: .spec.repo}
    - {name: Chart, type: string, jsonPath: .spec.chart}
    - {name: Version, type: string, jsonPath: .spec.version}
    - {name: TargetNamespace, type: string, jsonPath: .spec.targetNamespace}
    - {name: Bootstrap, type: boolean, jsonPath: .spec.bootstrap}
    - {name: Failed, type: string, jsonPath: ".status.conditions[?(@.type=='Failed')].status"}
    - {name: Job, type: string, jsonPath: .status.jobName, priority: 10}
    schema:
      openAPIV3Schema:
        description: A Helm chart that a Job installs, upgrades and uninstalls.
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              authPassCredentials:
                description: Send the credentials of authSecret to all hosts.
                type: boolean
              authSecret: &reference
                description: Secret with the user name and password, or the client certificate, for the repository.
                type: object
                x-kubernetes-map-type: atomic
                properties: {name: {type: string}}
              backOffLimit:
                description: How often the Job is repeated before it has failed. 1000 if this is missing.
                type: integer
                format: int32
              bootstrap:
                description: The chart is needed before pods have a network or nodes are ready.
                type: boolean
              chart:
                description: Name of the chart in its repository, or the URL of a chart.
                type: string
              chartContent:
                description: The chart as a base64 text. It replaces chart and version.
                type: string
              createNamespace:
                description: Create the target namespace if it does not exist.
                type: boolean
              dockerRegistrySecret:
                <<: *reference
                description: Secret of type kubernetes.io/dockerconfigjson for a chart in an OCI registry.
              driver:
                description: Where Helm stores releases.
                type: string
                enum: [secret, configmap]
              failurePolicy:
                description: >-
                  After a failed release: reinstall uninstalls it first, retry upgrades it, abort waits for you.
                type: string
                enum: [abort, reinstall, retry]
              forceConflicts:
                description: Take fields from other managers with server-side apply.
                type: boolean
              helmVersion:
                description: Deprecated. Only v3 is supported.
                type: string
              insecureSkipTLSVerify:
                description: Accept any certificate of the repository.
                type: boolean
              jobImage:
                description: Image of the Job.
                type: string
              plainHTTP:
                description: Download the chart with HTTP.
                type: boolean
              podSecurityContext:
                description: Security context of the Job's pod.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              repo:
                description: URL of the chart repository.
                type: string
              repoCA:
                description: PEM certificates of authorities that the repository's certificate is verified with.
                type: string
              repoCAConfigMap:
                <<: *reference
                description: ConfigMap with further certificates of authorities.
              securityContext:
                description: Security context of the Job's container.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              serverSide:
                description: Whether Helm uses server-side apply. auto uses it if it installed the chart so.
                type: string
                enum: ["true", "false", "auto"]
              set:
                description: Single values. They take precedence over all others.
                type: object
                additionalProperties: {x-kubernetes-int-or-string: true}
              takeOwnership:
                description: Take over objects that already exist.
                type: boolean
              targetNamespace:
                description: Namespace of the release. The HelmChart's own if this is missing.
                type: string
              timeout:
                description: How long Helm waits, such as 10m.
                type: string
              values:
                description: Values of the chart.
                x-kubernetes-preserve-unknown-fields: true
              valuesContent:
                description: Values of the chart as YAML text. Those in values take precedence.
                type: string
              valuesSecrets:
                description: Secrets with values as YAML text. They take precedence over values.
                type: array
                items:
                  type: object
                  properties:
                    name: {type: string}
                    keys: {type: array, items: {type: string}}
                    ignoreUpdates:
                      description: The Secret is optional, and its changes do not upgrade the chart.
                      type: boolean
              version:
                description: Version of the chart. The newest if this is missing.
                type: string
          status:
            type: object
            properties:
              jobName:
                description: The last Job.
                type: string
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status]
                  properties:
                    type: {type: string}
                    status: {type: string}
                    reason: {type: string}
                    message: {type: string}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: helmchartconfigs.helm.cattle.io
spec:
  group: helm.cattle.io
  scope: Namespaced
  names:
    kind: HelmChartConfig
    listKind: HelmChartConfigList
    plural: helmchartconfigs
    singular: helmchartconfig
    shortNames: [hcc]
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Changes the HelmChart with the same name, which may be managed by another program.
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              failurePolicy: {type: string, enum: [abort, reinstall, retry]}
              forceConflicts: {type: boolean}
              serverSide: {type: string, enum: ["true", "false", "auto"]}
              values:
                description: Values of the chart. They take precedence over those of the HelmChart.
                x-kubernetes-preserve-unknown-fields: true
              valuesContent:
                description: Values of the chart as YAML text.
                type: string
              valuesSecrets:
                description: Secrets with values as YAML text.
                type: array
                items:
                  type: object
                  properties:
                    name: {type: string}
                    keys: {type: array, items: {type: string}}
                    ignoreUpdates: {type: boolean}
