# After a change, raise SCHEMA_REVISION in object.rs. validation.rs has the rules for the values.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clustersettings.bramble.io
spec:
  group: bramble.io
  scope: Cluster
  names: {kind: ClusterSettings, listKind: ClusterSettingsList, plural: clustersettings, singular: clustersettings}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Applied, type: string, jsonPath: ".status.conditions[?(@.type=='Applied')].status"}
    - {name: Address, type: string, jsonPath: .status.inEffect.clusterAddress}
    - {name: Last Backup, type: date, jsonPath: .status.lastBackup}
    - {name: Message, type: string, jsonPath: ".status.conditions[?(@.type=='Applied')].message"}
    schema:
      openAPIV3Schema:
        description: The settings of a Bramble cluster. The only object has the name "cluster".
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            description: >-
              A field that you remove returns to its default, except that clusterAddress, addressPool, timeZone, backups,
              notifications, updates, certificates and statusPage keep their values.
              All Secrets are in the namespace kube-system.
            type: object
            properties:
              clusterAddress:
                description: A free address in the network of the nodes, which a working node holds. "" removes it.
                type: string
              addressPool:
                description: Free IPv4 addresses for load balancers, such as 192.168.1.240-192.168.1.250. "" removes the pool.
                type: string
              timeZone:
                description: The time zone of backups and updates, such as Europe/Helsinki. The default is UTC.
                type: string
              addons:
                description: >-
                  The add-ons that the leader enables. An add-on that leaves the list keeps running with its data,
                  until `kube-config disable-addon` deletes it.
                type: array
                items: {type: string, enum: [gateway-api, monitoring, registry, sleep, traefik]}
              backups:
                description: Nightly backups of the cluster's state and its local volumes.
                type: object
                properties:
                  enabled:
                    description: Required. Whether backups are made. Existing backups stay in any case.
                    type: boolean
                  secretName:
                    description: >-
                      The Secret with the variables of the recovery key, at least RESTIC_REPOSITORY and RESTIC_PASSWORD.
                      `kube-config auto-backup enable` writes the Secret bramble-backup-target, which the name bramble-backups also selects.
                    type: string
                  node:
                    description: The node that has the disk or the directory, if the target is not a server.
                    type: string
                  time:
                    description: The time of day. The default is "02:00".
                    type: string
                  timeZone: &zone
                    description: Replaces spec.timeZone for this schedule.
                    type: string
                  images:
                    description: >-
                      Whether backups include the images of the cluster's registry and of `kube-config load`.
                      The default is true for backups that are newly turned on.
                    type: boolean
                  keepDaily:
                    description: One backup is kept for each of this many days. The default is 7.
                    type: integer
                  keepWeekly:
                    description: One backup is kept for each of this many weeks. The default is 4.
                    type: integer
                    minimum: 0
                  keepMonthly:
                    description: One backup is kept for each of this many months. The default is 6.
                    type: integer
                    minimum: 0
              notifications:
                description: Messages about problems, and a heartbeat.
                type: object
                properties:
                  enabled:
                    description: Required. Whether messages and heartbeats are sent.
                    type: boolean
                  secretName:
                    description: >-
                      The Secret with the keys url, heartbeat or both, and optionally format (ntfy or json).
                      `kube-config notify` writes the Secret bramble-notification-urls, which the name bramble-notifications also selects.
                    type: string
                  advice:
                    description: Whether advice is sent too. The default is false.
                    type: boolean
              mutedProblems:
                description: >-
                  The ids of the problems that are not sent, and that are listed apart. `kube-config info` shows the ids.
                  An id covers no outage unless it ends with @down. With @advice, it covers only advice.
                type: array
                maxItems: 1000
                items: {type: string, maxLength: 500}
              updates:
                description: Automatic updates of cards.
                type: object
                properties:
                  window:
                    description: The start of the weekly window, such as "Sunday 03:00". "" turns automatic updates off.
                    type: string
                  timeZone: *zone
                  index:
                    description: The http or https address of the update index. The default is the index of the card's publisher.
                    type: string
              certificates:
                description: Automatic certificates for sites. `kube-config certificates` lists the certificates.
                type: object
                properties:
                  homeCa:
                    description: Whether the cluster's own CA issues certificates for .local, .home.arpa, .internal and .lan.
                    type: boolean
                  acme:
                    description: >-
                      Certificates from Let's Encrypt or another ACME server. An optional field that you remove returns to
                      its default. If you also omit a required field, all omitted fields keep their values.
                    type: object
                    properties:
                      enabled:
                        description: Required. Whether certificates are ordered and renewed. Existing certificates stay in any case.
                        type: boolean
                      agreeToTerms:
                        description: Required. Your consent to the CA's terms, by default https://letsencrypt.org/repository/.
                        type: boolean
                      domains:
                        description: Required. Certificates are ordered only for these domains and the names below them.
                        type: array
                        maxItems: 50
                        items: {type: string}
                      email:
                        description: The contact address for a new account. Some CAs need it. Let's Encrypt sends no expiry notices.
                        type: string
                      directory:
                        description: The https address of the ACME directory. The default is Let's Encrypt.
                        type: string
                      directoryCa:
                        description: The private root that has signed the certificate of the directory's server, in PEM format.
                        type: string
                      externalAccountSecretName:
                        description: The Secret with the keys keyId and hmacKey, if the CA requires external account binding.
                        type: string
                      resolvers:
                        description: >-
                          For dns, the resolvers that see your domains as the CA does: IP addresses or https addresses.
                          The default is DNS over HTTPS at 1.1.1.1 and 8.8.8.8. With directoryCa, there is no default.
                        type: array
                        maxItems: 5
                        items: {type: string}
                      wildcard:
                        description: Whether the sites directly below a domain share one wildcard certificate. It needs dns.
                        type: boolean
                      dns:
                        description: The provider for DNS-01. Without a provider, the CA has to reach port 80 of each site.
                        type: object
                        properties:
                          provider:
                            description: Required. One of cloudflare, duckdns and rfc2136.
                            type: string
                          secretName:
                            description: Required. The Secret whose key "token" has the API token or the TSIG key.
                            type: string
                          server:
                            description: Required for rfc2136. The name server that accepts updates, as HOST or HOST:PORT.
                            type: string
                          keyName:
                            description: The name of the TSIG key, if the Secret has only the key's secret in base64.
                            type: string
                          keyAlgorithm:
                            description: The algorithm of the key in keyName. One of hmac-sha256 (default), hmac-sha384 and hmac-sha512.
                            type: string
                          url:
                            description: Another address of the API of Cloudflare or DuckDNS. This address receives the token.
                            type: string
              volumes:
                description: Local volumes.
                type: object
                properties:
                  copyInterval:
                    description: The time between two copies of a volume whose claim and class set none, or "off". The default is 15m.
                    type: string
                  recoverAfter:
                    description: A volume with a copy is recovered when its node has been silent for this long, such as 30m. The default is "off".
                    type: string
                  keepDeleted:
                    description: Whether the data of a deleted volume is kept for seven days. The default is true.
                    type: boolean
              homeNetworks:
                description: Further networks whose visitors count as at home, besides private addresses and the networks of the nodes.
                type: array
                items: {type: string}
              podNetwork:
                description: The network of pods and cluster IPs.
                type: object
                properties:
                  encryption:
                    description: Whether the packets of pods are encrypted between nodes, as soon as all nodes can do that. The default is true.
                    type: boolean
                  routedNetworks:
                    description: The networks of machines that are no nodes, and may connect to pods and cluster IPs.
                    type: array
                    items: {type: string}
              statusPage:
                description: The status pages of all nodes.
                type: object
                properties:
                  anonymous:
                    description: Whether everyone in the home network can see the pages without signing in. The default is true.
                    type: boolean
                  hostNames:
                    description: Your own DNS names at which the pages answer without a sign-in, such as status.example.org.
                    type: array
                    items: {type: string}
              registries:
                description: Image registries by their host, such as docker.io. The host * applies to all other registries.
                type: object
                additionalProperties:
                  description: The settings of one registry.
                  type: object
                  properties:
                    mirrors:
                      description: The registries to ask first, in this order.
                      type: array
                      items: {type: string}
                    insecure:
                      description: Whether plain HTTP is used.
                      type: boolean
                    insecureSkipVerify:
                      description: Whether any certificate is accepted. Others in the network can then replace images.
                      type: boolean
                    ca:
                      description: A certificate authority to trust as well, in PEM format.
                      type: string
                    secretName:
                      description: The Secret with the keys username and password. Every node gets both.
                      type: string
              nodeMonitorGraceSeconds:
                description: The time without a heartbeat until a node is NotReady. The default is 10.
                type: integer
              podEvictionSeconds:
                description: The time from NotReady until a node's pods are replaced. The default is 5.
                type: integer
                minimum: 0
              voterReplacementSeconds:
                description: The time until another node replaces a silent voter. The default is 300.
                type: integer
              loadBalancer:
                description: Whether Bramble serves Services of type LoadBalancer. The default is true.
                type: boolean
              ingress:
                description: The built-in ingress.
                type: object
                properties:
                  httpPort:
                    description: The TCP port of Ingresses. The default is 80.
                    type: integer
                  httpsPort:
                    description: The TCP port of Ingresses with TLS. The default is 443.
                    type: integer
                  trustedProxies:
                    description: The networks of proxies in front of the nodes. Only these proxies can name the client.
                    type: array
                    items: {type: string}
              audit:
                description: The audit log of the API.
                type: object
                properties:
                  log:
                    description: The file on the leader to which requests are written. Without it, there is no audit log.
                    type: string
                  policy:
                    description: The text of an audit.k8s.io/v1 Policy. The default logs the metadata of all requests.
                    type: string
                  maxSizeMib:
                    description: The size in MiB at which the log is rotated. The default is 10.
                    type: integer
                  maxBackups:
                    description: The number of rotated files. The default is 1.
                    type: integer
          status:
            description: What is in effect.
            type: object
            properties:
              observedGeneration: {type: integer}
              conditions:
                description: The condition Applied is true if the spec is in effect on all nodes that report their settings.
                type: array
                items: {type: object, x-kubernetes-preserve-unknown-fields: true}
              inEffect:
                description: The values that the leader uses, with the fields of the spec.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              nodes:
                description: The nodes that use other values than the spec has, or whose values are unknown.
                type: object
                additionalProperties:
                  type: object
                  properties:
                    state:
                      description: Differs or NoAnswer.
                      type: string
                    inEffect:
                      description: The values that differ from the spec.
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
              lastBackup:
                description: When the cluster's state was last backed up.
                type: string
                format: date-time
              lastUpdate:
                description: The result of the last update of the cards.
                type: object
                properties:
                  time: {type: string, format: date-time}
                  message: {type: string}
