# Any peer may reach the transport port. A node may reach DNS, other Murmura pods and the internet, but not the rest
# of the cluster, private networks or the cloud's metadata server.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: murmura
  labels:
    app.kubernetes.io/name: murmura
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: murmura
  policyTypes:
    - Ingress
    - Egress
  ingress:
    - ports:
        - port: 4001
          protocol: TCP
    # Metrics, for namespaces with this label. The kubelet's probes need no rule.
    - from:
        - namespaceSelector:
            matchLabels:
              murmura/scrapes: "true"
      ports:
        - port: 4002
          protocol: TCP
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: murmura
      ports:
        - port: 4001
          protocol: TCP
    # The resolver may be a pod, a cache on the node or, with GKE's Cloud DNS, the metadata server.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    - to:
        - ipBlock:
            cidr: 0.0.0.0/0
            except:
              - 10.0.0.0/8
              - 100.64.0.0/10
              - 169.254.0.0/16
              - 172.16.0.0/12
              - 192.168.0.0/16
        - ipBlock:
            cidr: "::/0"
            except:
              - fc00::/7
              - fe80::/10
