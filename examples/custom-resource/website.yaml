# Apply definition.yaml first.
apiVersion: example.com/v1
kind: Website
metadata:
  name: blog
spec:
  domain: blog.example.com
