# A custom kind, Website, with defaults, validation rules, status, scale and printer columns.
#   trellis apply -f examples/custom-resource/definition.yaml
#   trellis wait --for=condition=Established crd/websites.example.com
#   trellis apply -f examples/custom-resource/website.yaml
#   trellis scale website/blog --replicas=3
#   trellis get websites --field-selector spec.tier=free
#   trellis scale website/blog --replicas=9      # refused by a rule
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: websites.example.com
spec:
  group: example.com
  scope: Namespaced
  names:
    kind: Website
    plural: websites
    shortNames: [site]
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [domain]
              x-kubernetes-validations:
                - rule: self.tier != 'free' || self.servers <= 3
                  message: the free tier has at most 3 servers
              properties:
                domain:
                  type: string
                  format: hostname
                  x-kubernetes-validations:
                    - rule: self == oldSelf
                      message: the domain is immutable
                tier:
                  type: string
                  enum: [free, paid]
                  default: free
                servers:
                  type: integer
                  minimum: 0
                  default: 1
            status:
              type: object
              properties:
                servers:
                  type: integer
      subresources:
        status: {}
        scale:
          specReplicasPath: .spec.servers
          statusReplicasPath: .status.servers
      selectableFields:
        - jsonPath: .spec.tier
      additionalPrinterColumns:
        - {name: Domain, type: string, jsonPath: .spec.domain}
        - {name: Servers, type: integer, jsonPath: .spec.servers}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
