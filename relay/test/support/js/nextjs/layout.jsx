// A server component that passes the token in a cookie to the provider.

import { cookies } from "next/headers";
import { RelayProvider } from "relay-messaging/react";

export default async function Layout({ children }) {
  const token = (await cookies()).get("token")?.value;
  return (
    <html lang="en">
      <head>
        <link rel="icon" href="data:," />
      </head>
      <body>
        <RelayProvider url={process.env.RELAY_URL} token={token}>
          {children}
        </RelayProvider>
      </body>
    </html>
  );
}
